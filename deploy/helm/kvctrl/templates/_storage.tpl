{{/* kvctrl.bytes converts a Kubernetes quantity to a number of bytes. */}}
{{- define "kvctrl.bytes" -}}
{{- $decimal := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 -}}
{{- $binary := dict "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 "Ei" 1152921504606846976 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{- mulf (trimSuffix $unit (toString .)) (get (merge $decimal $binary) $unit) | int64 -}}
{{- end -}}

{{/*
kvctrl.volumeClaimTemplates are the volumes of each replica. They spell out the fields that the API server would add,
which Argo CD would otherwise report as drift. They have no labels, because they are immutable.
*/}}
{{- define "kvctrl.volumeClaimTemplates" -}}
{{- $backup := .Values.backup | default dict -}}
{{- $volumes := list (dict "name" "data" "size" .Values.persistence.size "class" .Values.persistence.storageClass) -}}
{{- if and $backup.enabled (not $backup.existingClaim) -}}
  {{- $volumes = append $volumes (dict "name" "backup" "size" ($backup.size | default "50Gi") "class" $backup.storageClass) -}}
{{- end -}}
{{- range $volumes }}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: {{ .name }}}
  spec:
    accessModes: [ReadWriteOnce]
    volumeMode: Filesystem
    {{- with .class }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests: {storage: {{ toJson .size }}}
{{- end -}}
{{- end -}}
