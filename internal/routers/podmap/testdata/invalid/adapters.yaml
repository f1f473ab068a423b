#! line 3: sql needs a model (LMCache's model name) and a path (as in vLLM's --lora-modules)
adapters:
  sql: {model: llama}
servers: {}
