{{- if and (.Values.mpServers).enabled .Values.serviceMonitor.enabled }}
# Scrapes the agents, with the same kvctrl_cluster label as the replicas.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.mp.fullname" .) "labels" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "kvctrl.mp.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: agent-metrics
      interval: {{ .Values.serviceMonitor.interval | default "15s" }}
      relabelings:
        - {targetLabel: job, replacement: kvctrl-agent}
        - {targetLabel: kvctrl_cluster, replacement: {{ .Release.Namespace }}/{{ include "kvctrl.fullname" . }}-peers}
{{- end }}
