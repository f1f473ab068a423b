apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvctrl.fullname" . }}-config
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kvctrl.labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- range $key, $value := include "kvctrl.config" . | fromJson }}
    {{ $key }}: {{ toJson $value }}
    {{- end }}
  {{- with .Values.podMap }}
  map.yaml: | {{- toYaml . | nindent 4 }}
  {{- end }}
