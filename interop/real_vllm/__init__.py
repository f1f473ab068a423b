"""Tests with real vLLM engines, in both of LMCache's modes. run_vllm.py runs them."""
