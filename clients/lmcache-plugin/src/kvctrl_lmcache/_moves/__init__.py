"""Moves between engines. Reads from peers use the same checks and transfers."""
