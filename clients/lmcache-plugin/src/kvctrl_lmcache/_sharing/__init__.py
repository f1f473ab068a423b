"""Which requests and engines may share a chunk."""
