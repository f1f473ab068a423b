# Connects the MP servers of an LMCacheEngine to kvctrl, with the agent as a sidecar (Kubernetes 1.29
# or later). The patch restarts each server once. Set the agent's image below, and then run:
#
#   kubectl patch lmcacheengine NAME --type merge --patch-file engine-patch-agent.yaml
#
# A merge patch replaces lists. If your LMCacheEngine already has env, extraArgs, initContainers,
# volumes or volumeMounts, add its entries to this file.
#
# TLS and authentication need no change here. The agent uses them if the Secrets kvctrl-tls and
# kvctrl-tokens exist when the pod starts, and reads only ca.crt and api-key from them. With
# authentication, LMCache 0.5.8 also needs a key for engines: remove the "#keys " prefixes.
#
# For a disk, remove the "#disk " prefixes. If your servers already have one, use its volume
# instead, and mount it in the agent at the same path as in the server.
spec:
  coordinator:
    # spec.coordinator accepts either ref, for the operator's own coordinator, or url.
    ref: null
    url: http://127.0.0.1:9300
    # Despite its name, this field enables the cache events of all tiers.
    l2EventReporting: true
  env:
    # The instance ID must survive a pod restart. If several LMCacheEngines share a node, give each
    # a prefix: rename this variable to NODE_NAME, and add {name: KVCTRL_INSTANCE_ID, value: a-$(NODE_NAME)}.
    - {name: KVCTRL_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: LMCACHE_API_KEY, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: api-key, optional: true}}}
    # For drain-hook.py.
    - {name: KVCTRL_ADDR, value: "http://127.0.0.1:9300"}
  extraArgs:
    - --instance-id=$(KVCTRL_INSTANCE_ID)
    # kvctrl sends prefetch and delete requests to the HTTP port, which network-policy.yaml protects.
    # On an IPv6-only cluster, write "--http-host=::".
    - --http-host=0.0.0.0
    # P2P lets servers load chunks from each other. Remove these three arguments on an IPv6-only
    # cluster, and with LMCache's ROCm and standalone images, which lack NIXL.
    - --host=0.0.0.0
    - --p2p-advertise-url=$(POD_IP):8500
    - --l1-align-bytes=65536
    #disk - '--l2-adapter={"type": "fs", "base_path": "/var/cache/lmcache"}'
    # The order matters, because the server presents its first key to kvctrl.
    #keys - --api-key-file=/etc/kvctrl-keys/api-key
    #keys - --api-key-file=/etc/kvctrl-keys/engine-key
  volumeMounts:
    - {name: kvctrl-keys, mountPath: /etc/kvctrl-keys, readOnly: true}
    #disk - {name: l2-cache, mountPath: /var/cache/lmcache}
  initContainers:
    # A new hostPath belongs to root, but LMCache's images run as user 1000. NFS may refuse the chown.
    #disk - name: chown-disk
    #disk   image: REGISTRY/kvctrld:0.18.0-dev
    #disk   command: [sh, -c, "chown 1000:1000 /var/cache/lmcache || true"]
    #disk   securityContext: {runAsUser: 0, runAsNonRoot: false}
    #disk   volumeMounts: [{name: l2-cache, mountPath: /var/cache/lmcache}]
    - name: kvctrl-agent
      image: REGISTRY/kvctrld:0.18.0-dev
      # Makes this init container a sidecar, which starts before the MP server and stops after it.
      restartPolicy: Always
      # The agent needs the replicas' own names, because the Service keeps each client on one replica.
      command:
        - sh
        - -c
        - |
          scheme=http
          if [ -s /etc/kvctrl-ca/ca.crt ]; then scheme=https; export KVCTRL_CACERT=/etc/kvctrl-ca/ca.crt; fi
          for n in 0 1 2; do urls="${urls:+$urls,}$scheme://$SET-$n.$SET-peers.$NAMESPACE.svc:9300"; done
          exec kvctrld agent --coordinator "$urls"
      env:
        # The name and the namespace of kvctrl's StatefulSet.
        - {name: SET, value: kvctrl}
        - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: LMCACHE_API_KEY, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: api-key, optional: true}}}
        - {name: KVCTRL_DATA_DIR, value: /data/agent}
        - {name: KVCTRL_METRICS_LISTEN, value: ":9310"}
      ports:
        - {name: agent-metrics, containerPort: 9310}
      resources:
        # Enough for long prompts on eight GPUs, and to scan a million files.
        requests: {cpu: 100m, memory: 256Mi}
      securityContext:
        # The user of LMCache's images. To verify a purge on an idle node, the agent creates an empty
        # file on the disk, and has the server delete it.
        #disk runAsUser: 1000
        #disk runAsGroup: 1000
        runAsNonRoot: true
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
      volumeMounts:
        - {name: kvctrl-agent, mountPath: /data}
        - {name: kvctrl-ca, mountPath: /etc/kvctrl-ca, readOnly: true}
        #disk - {name: l2-cache, mountPath: /var/cache/lmcache}
  volumes:
    - {name: kvctrl-agent, emptyDir: {}}
    - {name: kvctrl-ca, secret: {secretName: kvctrl-tls, optional: true, items: [{key: ca.crt, path: ca.crt}]}}
    - name: kvctrl-keys
      projected:
        sources:
          - secret: {name: kvctrl-tokens, optional: true, items: [{key: api-key, path: api-key}]}
          - secret: {name: kvctrl-engine, optional: true}
    #disk - {name: l2-cache, hostPath: {path: /var/cache/lmcache, type: DirectoryOrCreate}}
