"""Tests of the coordinator with real MP servers. interop.py runs them."""
