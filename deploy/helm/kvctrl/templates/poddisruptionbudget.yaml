{{- if include "kvctrl.isEnabled" (.Values.podDisruptionBudget).enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.fullname" .)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvctrl.selectorLabels" . | nindent 6 }}
{{- end }}
