{{- if include "kvctrl.hasNetworkPolicy" . }}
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
    - ports:
        {{- range $port := omit $ports "peer" }}
        - {port: {{ $port }}}
        {{- end }}
        {{- if not .Values.networkPolicy.clients }}
        {{- /* These cover the pod map's ports and those of sidecars. Some network plugins ignore endPort. */}}
        - {port: 1, endPort: {{ sub $ports.peer 1 }}}
        - {port: {{ add1 $ports.peer }}, endPort: 65535}
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from: {{- toYaml . | nindent 8 }}
        - podSelector:
            matchLabels: {{- include "kvctrl.testLabels" $ | nindent 14 }}
        {{- if ($.Values.mpServers).enabled }}
        - podSelector:
            matchLabels: {{- include "kvctrl.mp.selectorLabels" $ | nindent 14 }}
        {{- end }}
      {{- end }}
{{- end }}
