"""Runs the manual's commands on clean Debian machines: the tutorial, and an ordinary week with real MP servers."""
