# Adds kvctrld scan as a sidecar (Kubernetes 1.29 or later) to MP servers with an fs or fs_native
# adapter. The sidecar keeps kvctrl's index of the disk true to its files, and only reads the disk.
# Apply this patch after engine-patch.yaml, or use engine-patch-agent.yaml in place of both.
#
#   kubectl patch lmcacheengine NAME --type merge --patch-file engine-patch-scan.yaml
#
# Set the image, the volume and the directory below. A merge patch replaces lists, so if your
# LMCacheEngine already has initContainers, as with engine-patch-secure.yaml, add this one to them.
spec:
  initContainers:
    - name: kvctrl-scan
      image: REGISTRY/kvctrld:0.18.0-dev
      # Makes this init container a sidecar. It waits until the MP server has registered.
      restartPolicy: Always
      command: [kvctrld]
      args: [scan, /cache, --instance=$(KVCTRL_INSTANCE_ID), --every=1h]
      env:
        # Must be the value of the server's --instance-id.
        - {name: KVCTRL_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        # With TLS, use the replicas' URLs, KVCTRL_CACERT and the kvctrl-ca mount of engine-patch-secure.yaml.
        - name: KVCTRL_ADDR
          value: http://kvctrl-0.kvctrl-peers:9300,http://kvctrl-1.kvctrl-peers:9300,http://kvctrl-2.kvctrl-peers:9300
        - {name: KVCTRL_TOKEN, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: api-key, optional: true}}}
      resources:
        # Enough for a million files.
        requests: {cpu: 50m, memory: 200Mi}
      securityContext:
        # The image's user, 10001, must be able to list the directory. It opens no file.
        runAsNonRoot: true
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
        seccompProfile: {type: RuntimeDefault}
      volumeMounts:
        # The volume in spec.volumes that holds the adapter's base_path. If base_path is a subdirectory
        # of the volume, add it as subPath. Use base_path itself as mountPath and as the argument of
        # scan: the sidecar then accepts an emptied disk as soon as the server stores a chunk in it.
        - {name: l2-cache, mountPath: /cache, readOnly: true}
