#! line 13: unknown key "wrong1", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 14: unknown key "wrong2", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 15: unknown key "wrong3", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 16: unknown key "wrong4", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 17: unknown key "wrong5", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 18: unknown key "wrong6", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 19: unknown key "wrong7", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 20: unknown key "wrong8", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 21: unknown key "wrong9", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! line 22: unknown key "wrong10", want adapters, block_size, form, kubernetes, models, servers, tiers, vllm_hash
#! and 2 more errors

wrong1: 1
wrong2: 1
wrong3: 1
wrong4: 1
wrong5: 1
wrong6: 1
wrong7: 1
wrong8: 1
wrong9: 1
wrong10: 1
wrong11: 1
wrong12: 1
