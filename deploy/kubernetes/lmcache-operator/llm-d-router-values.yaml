# Values for llm-d 1.0's charts llm-d-router-gateway and llm-d-router-standalone. With these values,
# the router scores engines by the prefixes that vLLM and kvctrl report. Set the model name in both
# places, and the labels of your engine pods. Start each engine with:
#
#   --kv-events-config '{"enable_kv_cache_events": true, "endpoint": "tcp://*:5557",
#                        "replay_endpoint": "tcp://*:5657", "topic": "kv@$(POD_IP):8000@MODEL"}'
router:
  modelServers:
    matchLabels: {llm-d.ai/guide: lmcache}
    targetPorts: [{number: 8000}]

  # Precise scoring needs the prompt's token IDs. The tokenizer sidecar reads the key HF_TOKEN of
  # the Secret llm-d-hf-token.
  tokenizer:
    enabled: true
    modelName: Qwen/Qwen3-8B

  epp:
    # The kvctrl leader connects to this port.
    extraContainerPorts:
      - {name: kv-events, containerPort: 5557}
    pluginsConfigFile: kvctrl-plugins.yaml
    pluginsConfig:
      apiVersion: llm-d.ai/v1
      kind: EndpointPickerConfig
      plugins:
        - type: token-producer
          parameters:
            modelName: Qwen/Qwen3-8B
            vllm: {url: "http://localhost:8000"}
        - type: precise-prefix-cache-producer
          parameters:
            tokenProcessorConfig: {blockSizeTokens: 16}
            indexerConfig:
              kvBlockIndexConfig:
                inMemoryConfig: {podCacheSize: 64} # the default drops entries if more than 10 pods share a prefix
              # With the default weights of 0.8 and 0.6, a prompt in LMCache rarely passes the affinity filter.
              kvCacheBackendConfigs: [{name: gpu, weight: 1}, {name: cpu, weight: 1}, {name: storage, weight: 1}]
            kvEventsConfig:
              zmqEndpoint: tcp://0.0.0.0:5557 # receives kvctrl's events
              topicFilter: kv@
              discoverPods: true # subscribes to the engines' own events
              podDiscoveryConfig: {socketPort: 5557, replaySocketPort: 5657}
        # Without prefixMatchInfoProducerName, these two silently use an approximate index and ignore all KV events.
        - type: inflight-load-producer
          parameters: {prefixMatchInfoProducerName: precise-prefix-cache-producer}
        - type: prefix-cache-affinity-filter
          parameters:
            prefixMatchInfoProducerName: precise-prefix-cache-producer
            peakPrefillThroughput: 10000 # set this to the prefill speed of one engine, in tokens per second
        - type: token-load-scorer
        - type: endpoint-notification-source
        - type: metrics-data-source
        - type: core-metrics-extractor
      dataLayer:
        sources:
          - pluginRef: metrics-data-source
            extractors: [{pluginRef: core-metrics-extractor}]
          - pluginRef: endpoint-notification-source
            extractors: [{pluginRef: precise-prefix-cache-producer}]
      schedulingProfiles:
        - name: default
          plugins:
            - {pluginRef: prefix-cache-affinity-filter}
            - {pluginRef: token-load-scorer, weight: 1}
