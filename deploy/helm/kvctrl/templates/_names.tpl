{{/*
kvctrl.fullname is the name of the StatefulSet and the client Service. The limit is 52 characters,
because Kubernetes appends 11 characters to a StatefulSet's name in a pod label. A longer name ends
in a hash, so that the names of two releases stay distinct.
*/}}
{{- define "kvctrl.fullname" -}}
{{- $name := .Release.Name | replace "." "-" -}}
{{- if not (contains "kvctrl" $name) -}}
  {{- $name = printf "%s-kvctrl" $name -}}
{{- end -}}
{{- if gt (len $name) 52 -}}
  {{- $name = printf "%s-%s" (trunc 43 $name) (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- $name = .Values.fullnameOverride | default $name -}}
{{- if not (regexMatch "^[a-z]" $name) -}}
  {{- fail (printf "the Service name %q must start with a letter: change the release name, or set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* kvctrl.serviceHost is the DNS name of the client Service. It resolves from every namespace. */}}
{{- define "kvctrl.serviceHost" -}}
{{ include "kvctrl.fullname" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* kvctrl.peerDomain is the DNS name of the headless Service. Each pod has a name in this domain. */}}
{{- define "kvctrl.peerDomain" -}}
{{ include "kvctrl.fullname" . }}-peers.{{ .Release.Namespace }}.svc
{{- end -}}

{{/*
kvctrl.selectorLabels select the pods of one release. The labels must not include "app: kvctrl",
which is the selector of the kustomize manifests.
*/}}
{{- define "kvctrl.selectorLabels" -}}
app.kubernetes.io/name: kvctrl
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* kvctrl.labels are the labels of all resources. */}}
{{- define "kvctrl.labels" -}}
{{ include "kvctrl.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | replace "+" "_" | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}
