apiVersion: v1
kind: ConfigMap
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-config" (include "kvctrl.fullname" .))) | nindent 2 }}
data:
  config.yaml: |
    {{- range $key, $value := include "kvctrl.config" . | fromJson }}
    {{ $key }}: {{ toJson $value }}
    {{- end }}
  {{- with .Values.podMap }}
  map.yaml: | {{- toYaml . | nindent 4 }}
  {{- end }}
