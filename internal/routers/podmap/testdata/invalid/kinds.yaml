#! line 5: servers is a list, want a mapping
#! line 7: models is "llama", want a mapping
#! line 9: block_size is a list, want a single value
#! line 10: tiers is empty; to publish nothing for a server, write pods: []
servers:
  - mp-1
models:
  llama
block_size: [16]
tiers: []
