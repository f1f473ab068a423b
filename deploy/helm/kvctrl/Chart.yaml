apiVersion: v2
name: kvctrl
description: A highly available controller for LMCache that looks up, moves, pins, compresses and clears the prompts that vLLM engines have cached
type: application
version: 0.18.0-dev
appVersion: "0.18.0-dev"
kubeVersion: ">=1.25.0-0"
keywords: [lmcache, vllm, llm-d, kv-cache]
