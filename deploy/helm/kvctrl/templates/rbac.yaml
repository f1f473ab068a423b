{{- if .Values.rbac.create }}
{{- $name := include "kvctrl.fullname" . }}

{{- /* podMap.kubernetes is one object or a list of objects. The namespace "*" means all namespaces. */}}
{{- $discovery := get (.Values.podMap | default dict) "kubernetes" | default list }}
{{- $namespaces := list .Release.Namespace }}
{{- range kindIs "map" $discovery | ternary (list $discovery) $discovery }}
  {{- $namespaces = append $namespaces (.namespace | default $.Release.Namespace) }}
{{- end }}

{{- range $namespace := uniq $namespaces }}
{{- $kind := eq $namespace "*" | ternary "ClusterRole" "Role" }}
{{- /* Outside the release's namespace, the name must differ from that of a release in another namespace. */}}
{{- $roleName := eq $namespace $.Release.Namespace | ternary $name (printf "%s:%s" $.Release.Namespace $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ quote $roleName }}
  {{- if eq $kind "Role" }}
  namespace: {{ quote $namespace }}
  {{- end }}
  labels: {{- include "kvctrl.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ quote $roleName }}
  {{- if eq $kind "Role" }}
  namespace: {{ quote $namespace }}
  {{- end }}
  labels: {{- include "kvctrl.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $roleName }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
