{{- $account := .Values.serviceAccount | default dict }}
{{- if include "kvctrl.isEnabled" $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.serviceAccountName" .) "annotations" $account.annotations) | nindent 2 }}
{{- end }}
