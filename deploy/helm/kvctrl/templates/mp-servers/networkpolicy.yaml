{{- if and (.Values.mpServers).enabled (include "kvctrl.hasNetworkPolicy" .) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.mp.fullname" .)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "kvctrl.mp.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The replicas and the other servers may use all ports, because P2P transfers have no fixed one.
    - from:
        - podSelector:
            matchLabels: {{- include "kvctrl.selectorLabels" . | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "kvctrl.mp.selectorLabels" . | nindent 14 }}
    # Clients connect to the engine port and to the agent's metrics.
    - ports: [{port: 5555}, {port: 9310}]
      from: {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
{{- end }}
