# Connects the MP servers of an LMCacheEngine to kvctrl through a relay, with authentication and TLS.
# Prefer engine-patch-agent.yaml, which also scans their disks.
#
#   kubectl patch lmcacheengine NAME --type merge --patch-file engine-patch-secure.yaml
#
# MP servers send no API key with P2P discovery requests, so this patch adds kvctrl's event relay as
# a sidecar (Kubernetes 1.29 or later). The relay adds the API key, verifies kvctrl's certificate,
# and retries cache events after a replica fails.
#
# Set the relay's image below. Without TLS, use http:// in --coordinator, and remove KVCTRL_CACERT
# and the kvctrl-ca volume. A merge patch replaces lists. If your LMCacheEngine already has env,
# extraArgs, initContainers or volumes, add its entries to this file.
spec:
  coordinator:
    ref: null
    url: http://127.0.0.1:9300
    l2EventReporting: true
  env:
    - {name: KVCTRL_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: KVCTRL_ADDR, value: "http://127.0.0.1:9300"}
    - {name: LMCACHE_API_KEY, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: api-key, optional: true}}}
  # engine-patch.yaml explains these arguments, and how to change them for ROCm and IPv6.
  extraArgs:
    - --instance-id=$(KVCTRL_INSTANCE_ID)
    - --http-host=0.0.0.0
    - --host=0.0.0.0
    - --p2p-advertise-url=$(POD_IP):8500
    - --l1-align-bytes=65536
  initContainers:
    - name: kvctrl-relay
      image: REGISTRY/kvctrld:0.18.0-dev
      # Makes this init container a sidecar, which starts before the MP server and stops after it.
      restartPolicy: Always
      command: [kvctrld]
      args:
        - relay
        - --data-dir=/data/relay
        # The relay needs the replicas' own names, because the Service keeps each client on one replica.
        - --coordinator=https://kvctrl-0.kvctrl-peers.$(NAMESPACE).svc:9300
        - --coordinator=https://kvctrl-1.kvctrl-peers.$(NAMESPACE).svc:9300
        - --coordinator=https://kvctrl-2.kvctrl-peers.$(NAMESPACE).svc:9300
      env:
        # If kvctrl runs in another namespace, set its name as the value.
        - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: LMCACHE_API_KEY, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: api-key, optional: true}}}
        - {name: KVCTRL_CACERT, value: /etc/kvctrl-ca/ca.crt}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
      securityContext:
        runAsNonRoot: true
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
      volumeMounts:
        - {name: kvctrl-relay, mountPath: /data}
        - {name: kvctrl-ca, mountPath: /etc/kvctrl-ca, readOnly: true}
  volumes:
    - name: kvctrl-relay
      emptyDir: {}
    - name: kvctrl-ca
      secret: {secretName: kvctrl-tls, items: [{key: ca.crt, path: ca.crt}]}
