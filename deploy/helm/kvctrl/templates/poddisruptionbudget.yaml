apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvctrl.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kvctrl.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvctrl.selectorLabels" . | nindent 6 }}
