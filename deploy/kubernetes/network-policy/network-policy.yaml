apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: kvctrl}
spec:
  podSelector: {matchLabels: {app: kvctrl}}
  policyTypes: [Ingress]
  ingress:
    # Replicas connect to each other's Raft port and REST port.
    - from: [{podSelector: {matchLabels: {app: kvctrl}}}]
      ports: [{port: 9400}, {port: 9000}]
    # Clients connect to all ports except the Raft port. Add the pod map's KV event ports, if it has any.
    - ports: [{port: 8082}, {port: 8300}, {port: 8400}, {port: 9000}, {port: 9001}, {port: 9300}]
