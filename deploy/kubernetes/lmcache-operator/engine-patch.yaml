# Connects the MP servers of an LMCacheEngine to kvctrl's Service, without a sidecar. On Kubernetes
# 1.29 or later, prefer engine-patch-agent.yaml. The patch restarts each server once.
#
#   kubectl patch lmcacheengine NAME --type merge --patch-file engine-patch.yaml
#
# A merge patch replaces lists. If your LMCacheEngine already has env or extraArgs, add its entries
# to this file. If kvctrl runs in another namespace, add .NAMESPACE.svc to its host names.
spec:
  coordinator:
    # spec.coordinator accepts either ref, for the operator's own coordinator, or url.
    ref: null
    url: http://kvctrl:9300
    # Despite its name, this field enables the cache events of all tiers.
    l2EventReporting: true
  env:
    # The instance ID must survive a pod restart. If several LMCacheEngines share a node, give each
    # a prefix: rename this variable to NODE_NAME, and add {name: KVCTRL_INSTANCE_ID, value: a-$(NODE_NAME)}.
    - {name: KVCTRL_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    # For drain-hook.py. It lists the replicas, because the Service still leads to one on a lost node for up to a minute.
    - name: KVCTRL_ADDR
      value: http://kvctrl-0.kvctrl-peers:9300,http://kvctrl-1.kvctrl-peers:9300,http://kvctrl-2.kvctrl-peers:9300
  extraArgs:
    - --instance-id=$(KVCTRL_INSTANCE_ID)
    # kvctrl sends prefetch and delete requests to the HTTP port. network-policy.yaml protects the port.
    # On an IPv6-only cluster, write "--http-host=::" and remove the P2P arguments, which need IPv4.
    - --http-host=0.0.0.0
    # Peers send their lookups to the engine port.
    - --host=0.0.0.0
    # Moves and drains copy chunks between servers over P2P. P2P needs NIXL, which LMCache's ROCm images
    # lack: a server without NIXL does not start with this argument.
    - --p2p-advertise-url=$(POD_IP):8500
    # NIXL has one descriptor for each aligned block of L1. At the default of 4 KiB, a large server
    # takes too long to connect to its peers.
    - --l1-align-bytes=65536
