#! line 2: with form: digests, vllm_hash must be sha256_cbor, or absent
form: digests
vllm_hash: sha256
