"""Further steps for in-process engines, which use the fixtures at the top level."""
