"""One rank's CPU cache and disk, and the commands that act on them."""
