"""Replaces LMCache's asynchronous loading."""
