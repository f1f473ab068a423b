{{- if include "kvctrl.hasNetworkPolicy" . }}
{{- /* Policies add up, so a rule without a source would override the restrictions of every other policy. */}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.fullname" .)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "kvctrl.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- $ports := include "kvctrl.ports" . | fromJson }}
    # Replicas connect to each other's Raft port and REST port.
    - from:
        - podSelector:
            matchLabels: {{- include "kvctrl.selectorLabels" . | nindent 14 }}
      ports:
        - {port: {{ $ports.peer }}}
        - {port: {{ $ports.rest }}}
    # Clients connect to all ports except the Raft port.
    - from: {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
        - podSelector:
            matchLabels: {{- include "kvctrl.testLabels" . | nindent 14 }}
        {{- if (.Values.mpServers).enabled }}
        - podSelector:
            matchLabels: {{- include "kvctrl.mp.selectorLabels" . | nindent 14 }}
        {{- end }}
        {{- if eq (toString .Values.service.type) "LoadBalancer" }}
        {{- range .Values.service.loadBalancerSourceRanges }}
        - ipBlock: {cidr: {{ trim . | quote }}}
        {{- end }}
        {{- end }}
      ports:
        {{- range $port := omit $ports "peer" }}
        - {port: {{ $port }}}
        {{- end }}
    {{- if include "kvctrl.publishedBy" . }}
    # The published HTTP ports require authentication. Their clients may arrive with the address of any node.
    - ports:
        {{- range $port := pick $ports "rest" "coordinator" }}
        - {port: {{ $port }}}
        {{- end }}
    {{- end }}
{{- end }}
