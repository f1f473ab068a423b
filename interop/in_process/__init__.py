"""The steps and fixtures of the tests with in-process engines."""
