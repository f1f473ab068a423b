{{/* kvctrl.name is the application's name in resource names and selectors. */}}
{{- define "kvctrl.name" -}}
{{ .Values.nameOverride | default "kvctrl" }}
{{- end -}}

{{/*
kvctrl.fullname is the name of the StatefulSet and the client Service. The limit is 52 characters,
because Kubernetes appends 11 characters to a StatefulSet's name in a pod label. A longer name ends
in a hash, so that the names of two releases stay distinct.
*/}}
{{- define "kvctrl.fullname" -}}
{{- $name := .Release.Name | replace "." "-" -}}
{{- if not (contains (include "kvctrl.name" .) $name) -}}
  {{- $name = printf "%s-%s" $name (include "kvctrl.name" .) -}}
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
which is the selector of the kustomize manifests. They are immutable in existing releases.
*/}}
{{- define "kvctrl.selectorLabels" -}}
app.kubernetes.io/name: {{ include "kvctrl.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* kvctrl.testLabels select the pod of "helm test". They must not match the replicas' selector. */}}
{{- define "kvctrl.testLabels" -}}
app.kubernetes.io/name: {{ include "kvctrl.name" . | trunc 58 }}-test
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* kvctrl.labels are the labels of all resources. */}}
{{- define "kvctrl.labels" -}}
{{ include "kvctrl.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | replace "+" "_" | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/*
kvctrl.metadata is the metadata of a resource. Its argument has the keys "root" and "name", and optionally "labels",
"annotations" and "namespace", which is "*" for a cluster-wide resource.
*/}}
{{- define "kvctrl.metadata" -}}
{{- $values := .root.Values -}}
{{- $metadata := dict "name" .name -}}
{{- if ne (toString .namespace) "*" -}}
  {{- $_ := set $metadata "namespace" (.namespace | default .root.Release.Namespace) -}}
{{- end -}}
{{- $labels := include "kvctrl.labels" .root | fromYaml -}}
{{- $_ := set $metadata "labels" (merge $labels (.labels | default dict) ($values.commonLabels | default dict)) -}}
{{- with merge (dict) (.annotations | default dict) ($values.commonAnnotations | default dict) -}}
  {{- $_ := set $metadata "annotations" . -}}
{{- end -}}
{{- toYaml $metadata -}}
{{- end -}}

{{/*
kvctrl.isEnabled is "true" unless its argument is false. It is for values that default to true, which are missing if
they are left blank, and after "helm upgrade --reuse-values" from a chart that did not have them.
*/}}
{{- define "kvctrl.isEnabled" -}}
{{- if ne (toString .) "false" }}true{{ end -}}
{{- end -}}

{{/* kvctrl.serviceAccountName is the name of the pods' ServiceAccount. */}}
{{- define "kvctrl.serviceAccountName" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- $account.name | default (include "kvctrl.isEnabled" $account.create | empty | ternary "default" (include "kvctrl.fullname" .)) -}}
{{- end -}}

{{/* kvctrl.ipFamilies are the fields of a Service's spec that select IPv4 and IPv6. */}}
{{- define "kvctrl.ipFamilies" -}}
{{- range $field, $value := pick .Values.service "ipFamilies" "ipFamilyPolicy" -}}
  {{- with $value }}
  {{ $field }}: {{ toJson . }}
  {{- end -}}
{{- end -}}
{{- end -}}
