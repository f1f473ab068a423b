apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kvctrl.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kvctrl.labels" . | nindent 4 }}
