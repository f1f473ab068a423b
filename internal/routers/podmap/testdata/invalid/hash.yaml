#! line 2: vllm_hash is "builtin@0", want sha256, sha256_cbor, xxhash or xxhash_cbor, and @seed=N if the engines have PYTHONHASHSEED=N
vllm_hash: builtin@0
