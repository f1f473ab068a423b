# Allows only kvctrl to connect to the MP servers' HTTP port, which accepts delete requests from any
# client unless the servers have an API key. Apply this file in the namespace of the LMCacheEngine.
#
# If you have changed spec.server.httpPort, change port 8080 and the two ranges around it. A
# NetworkPolicy has no effect on pods with hostNetwork.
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
        - podSelector: {matchLabels: {kvctrl-replica: "true"}} # Helm releases with a nameOverride
        # If kvctrl runs in another namespace, add this line to the entries above:
        #   namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: NAMESPACE}}
        # MP servers also serve /metrics on the HTTP port. To let Prometheus scrape them:
        # - podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
        #   namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
    # All other ports stay open. 5555 is the default of spec.server.port, and is listed separately for
    # network plugins that ignore endPort. With such a plugin, P2P transfers need another rule.
    - ports: [{port: 1, endPort: 8079}, {port: 8081, endPort: 65535}, {port: 5555}]
