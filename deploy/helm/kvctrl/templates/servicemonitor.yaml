{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "kvctrl.fullname" . }}
{{- $ports := include "kvctrl.ports" . | fromJson }}
{{- $requiresClientCertificate := get (include "kvctrl.config" . | fromJson) "tls-ca" }}
# Each replica is scraped directly, with the job names and the kvctrl_cluster label that the alerts
# and the dashboard expect.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" $name "labels" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "kvctrl.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    {{- range $portName := list "rest" "coordinator" }}
    {{- if hasKey $ports $portName }}
    - port: {{ $portName }}
      interval: {{ $.Values.serviceMonitor.interval | default "15s" }}
      scheme: {{ include "kvctrl.scheme" $ }}
      {{- if eq (include "kvctrl.scheme" $) "https" }}
      tlsConfig:
        serverName: {{ include "kvctrl.serviceHost" $ }}
        {{- with $.Values.tls.existingSecret }}
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
        {{- if $requiresClientCertificate }}
        cert: {secret: {name: {{ quote . }}, key: tls.crt}}
        keySecret: {name: {{ quote . }}, key: tls.key}
        {{- end }}
        {{- end }}
      {{- end }}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_service_name], separator: /, targetLabel: kvctrl_cluster}
        - {targetLabel: job, replacement: {{ eq $portName "rest" | ternary "kvctrl" "kvctrl-coordinator" }}}
      {{- if eq $portName "coordinator" }}
      # Keeps only the metrics that are specific to this port. The others would be duplicates.
      metricRelabelings:
        - {sourceLabels: [__name__], regex: "(kvctrl_coordinator|kvctrl_http|lmcache_coordinator)_.*", action: keep}
      {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
