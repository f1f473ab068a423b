"""Tells kvctrl what the engine has served, how many events it has sent, and how it hashes a prompt."""
