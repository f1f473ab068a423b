{{/* kvctrl.mp.fullname is the name of the MP servers' DaemonSet, Service and other resources. */}}
{{- define "kvctrl.mp.fullname" -}}
{{ include "kvctrl.fullname" . }}-lmcache
{{- end -}}

{{/* kvctrl.mp.selectorLabels select the MP servers of one release. The pod map finds servers by the first label. */}}
{{- define "kvctrl.mp.selectorLabels" -}}
app.kubernetes.io/name: lmcache
app.kubernetes.io/instance: {{ include "kvctrl.mp.fullname" . }}
{{- end -}}

{{/*
kvctrl.mp.values is .Values.mpServers as JSON. It repeats the defaults of values.yaml, because Helm omits them after
"helm upgrade --reuse-values" from a chart that did not have them.
*/}}
{{- define "kvctrl.mp.values" -}}
{{- $defaults := dict "l1SizeGB" 20 "isolatedIPC" true "minReadySeconds" 20 -}}
{{- $mp := include "kvctrl.override" (list $defaults .Values.mpServers) | fromYaml -}}
{{- range $section, $fields := dict
  "image" (dict "repository" "lmcache/vllm-openai" "tag" "v0.5.7" "pullPolicy" "IfNotPresent")
  "disk" (dict "enabled" true "hostPath" "/var/cache/lmcache")
  "p2p" (dict "enabled" false)
  "drain" (dict "enabled" false "timeoutSeconds" 570)
  "agent" (dict "resources" (dict "requests" (dict "cpu" "50m" "memory" "200Mi")))
  "podSecurityContext" (dict "runAsUser" 1000 "runAsGroup" 1000 "fsGroup" 1000)
-}}
  {{- $_ := set $mp $section (include "kvctrl.override" (list $fields (get $mp $section | default dict)) | fromYaml) -}}
{{- end -}}
{{- toJson $mp -}}
{{- end -}}

{{/* kvctrl.mp.check fails if the MP servers could not work with the given values. */}}
{{- define "kvctrl.mp.check" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
{{- if semverCompare "<1.29.0-0" .Capabilities.KubeVersion.Version -}}
  {{- fail "mpServers.enabled requires Kubernetes 1.29 or later, because the agent is a sidecar" -}}
{{- end -}}
{{- if not (include "kvctrl.ports" . | fromJson).coordinator -}}
  {{- fail "mpServers.enabled requires the port that config.coordinator-port has closed" -}}
{{- end -}}
{{- if get (include "kvctrl.config" . | fromJson) "tls-ca" -}}
  {{- fail "mpServers.enabled cannot be combined with config.tls-ca, because the agents have no client certificate" -}}
{{- end -}}
{{- if and $mp.engineKeySecret (not .Values.auth.existingSecret) -}}
  {{- fail "mpServers.engineKeySecret requires auth.existingSecret, or the servers would reject kvctrl's requests" -}}
{{- end -}}
{{- with (($mp.resources).limits).memory -}}
  {{- if le (include "kvctrl.bytes" . | float64) (mulf $mp.l1SizeGB 1073741824) -}}
    {{- fail (printf "mpServers.resources.limits.memory (%v) must be larger than mpServers.l1SizeGB (%v)" . $mp.l1SizeGB) -}}
  {{- end -}}
{{- end -}}
{{- $reserved := dict
  "--coordinator-url" "the servers connect through their agents"
  "--http-port" "the probes use port 8080"
  "--instance-id" "each server is named after its node"
  "--isolated-ipc" "use mpServers.isolatedIPC"
  "--l1-size-gb" "use mpServers.l1SizeGB"
  "--no-isolated-ipc" "use mpServers.isolatedIPC"
  "--port" "the Service uses port 5555"
-}}
{{- range $mp.extraArgs -}}
  {{- $flag := regexFind "^[^= ]*" . -}}
  {{- with get $reserved $flag -}}
    {{- fail (printf "mpServers.extraArgs must not set %s: %s" $flag .) -}}
  {{- end -}}
{{- end -}}
{{- end -}}
