# Allows only kvctrl to connect to the MP servers' HTTP port, which accepts delete requests from any
# client unless the servers have an API key. Apply this file in the namespace of the LMCacheEngine.
#
# The ports are the operator's defaults. A NetworkPolicy has no effect on pods with hostNetwork.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: lmcache-servers}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/managed-by: lmcache-operator, app.kubernetes.io/component: cache-engine}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8080}] # spec.server.httpPort
      from:
        - podSelector: {matchLabels: {app.kubernetes.io/name: kvctrl}}
          # If kvctrl runs in another namespace:
          # namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: NAMESPACE}}
        # MP servers also serve /metrics on the HTTP port. To let Prometheus scrape them:
        # - podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
        #   namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
    # The engines' port and the metrics port stay open to all clients.
    - ports: [{port: 5555}, {port: 9090}] # spec.server.port, spec.prometheus.port
    # P2P transfers use port 8500 and ephemeral ports.
    - ports: [{port: 8500}, {port: 32768, endPort: 65535}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/managed-by: lmcache-operator, app.kubernetes.io/component: cache-engine}
