"""Tests of KV events with real routers. run_routers.py runs them."""
