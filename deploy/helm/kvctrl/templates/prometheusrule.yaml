{{- if .Values.prometheusRule.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.fullname" .) "labels" .Values.prometheusRule.labels) | nindent 2 }}
spec:
  {{- $rules := include "kvctrl.file" (list . "files/alerts.yml") | fromYaml }}
  groups: {{- required "the chart's files/alerts.yml has no rule groups" $rules.groups | toYaml | nindent 4 }}
{{- end }}
