{{- if include "kvctrl.isEnabled" (.Values.rbac).create }}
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
metadata: {{- include "kvctrl.metadata" (dict "root" $ "name" $roleName "namespace" $namespace) | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- include "kvctrl.metadata" (dict "root" $ "name" $roleName "namespace" $namespace) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $roleName }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "kvctrl.serviceAccountName" $ | quote }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
{{- end }}
