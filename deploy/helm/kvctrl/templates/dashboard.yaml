{{- if .Values.grafanaDashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-dashboard" (include "kvctrl.fullname" .)) "labels" .Values.grafanaDashboard.labels) | nindent 2 }}
data:
  kvctrl.json: | {{- include "kvctrl.file" (list . "files/dashboard.json") | nindent 4 }}
{{- end }}
