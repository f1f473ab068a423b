# Allows only kvctrl and the other MP servers to connect to a server's HTTP port, which accepts delete
# requests from any client unless the servers have an API key, and to its P2P ports. Name your engines
# in the last rule, and apply this file in the namespace of the LMCacheEngine.
#
# A NetworkPolicy has no effect on pods with hostNetwork.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: lmcache-servers}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/managed-by: lmcache-operator, app.kubernetes.io/component: cache-engine}
  policyTypes: [Ingress]
  ingress:
    # The replicas and the other servers may use all ports, because P2P transfers have no fixed one.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/managed-by: lmcache-operator, app.kubernetes.io/component: cache-engine}
        - podSelector: {matchLabels: {app.kubernetes.io/name: kvctrl}}
        - podSelector: {matchLabels: {kvctrl-replica: "true"}} # Helm releases with a nameOverride
        # If kvctrl runs in another namespace, add this line to its entries:
        #   namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: NAMESPACE}}
    # To let Prometheus scrape the servers (spec.server.httpPort) and their agents:
    # - ports: [{port: 8080}, {port: 9310}]
    #   from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
    - ports: [{port: 5555}] # spec.server.port
      from: [{podSelector: {matchLabels: {app: "REPLACE WITH A LABEL OF YOUR ENGINES"}}}]
