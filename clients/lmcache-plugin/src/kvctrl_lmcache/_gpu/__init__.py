"""The copies between vLLM's KV cache and LMCache's chunks."""
