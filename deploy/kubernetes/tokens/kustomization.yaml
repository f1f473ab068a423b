# Enables authentication with API tokens (docs/security.md). Create the Secret first:
#
#   kubectl create secret generic kvctrl-tokens --from-file=tokens.yaml --from-file=replica.token --from-file=api-key
#
# tokens.yaml lists the clients and their roles. replica.token is the API token that replicas send
# to each other, and that "kubectl exec ... kvctrld status" uses. It needs only the read role.
# api-key is the MP servers' API key, and is optional. Changes to tokens.yaml take effect within
# about two minutes. Changes to the other keys require a restart.
#
# Only the NetworkPolicy in kvctrl.yaml keeps clients from bypassing the tokens through the Raft
# port. "Network policies" in docs/reference/helm-chart.md says when that is not enough.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: kvctrl}
      spec:
        template:
          spec:
            containers:
              - name: kvctrld
                env:
                  - {name: KVCTRL_AUTH_FILE, value: /etc/kvctrl-tokens/tokens.yaml}
                  - {name: KVCTRL_TOKEN_FILE, value: /etc/kvctrl-tokens/replica.token}
                  - {name: KVCTRL_TRUST_PEER_NETWORK, value: "true"}
                  - {name: KVCTRL_TOKEN, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: replica.token}}}
                  - {name: LMCACHE_API_KEY, valueFrom: {secretKeyRef: {name: kvctrl-tokens, key: api-key, optional: true}}}
                volumeMounts: [{name: tokens, mountPath: /etc/kvctrl-tokens, readOnly: true}]
            volumes: [{name: tokens, secret: {secretName: kvctrl-tokens, defaultMode: 0440}}]
