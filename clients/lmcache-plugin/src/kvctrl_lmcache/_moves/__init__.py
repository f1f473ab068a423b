"""Moves and P2P reads between engines."""
