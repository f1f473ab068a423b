# Values for the kvctrl chart that publish the MP servers' cache contents to llm-d. kvctrl and the
# router must run in the same namespace.
#
#   helm upgrade kvctrl deploy/helm/kvctrl --reuse-values -f llm-d-kvctrl-values.yaml
llmd:
  enabled: true
  # The value is the name of the router's Helm release, followed by "-epp". The key is the same for the
  # gateway chart and the standalone chart. With router.inferencePool.create=false, it is llm-d-router-standalone.
  routerSelector: {llm-d-router-gateway: llm-d-epp}

podMap:
  block_size: 16 # must equal blockSizeTokens in llm-d-router-values.yaml
  kubernetes:
    # The engine pods, as in router.modelServers of llm-d-router-values.yaml.
    selector: llm-d.ai/guide=lmcache
    port: 8000
    # kvctrl subscribes to the engines' KV events, to learn which prompt prefixes they have on the GPU.
    vllm_events_port: 5557
    vllm_replay_port: 5657 # vLLM adds the data-parallel rank to both ports, so they must be far apart
