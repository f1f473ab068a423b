{{/* kvctrl.goMemoryLimit is 90% of the container's memory limit in bytes, or empty if there is no limit. */}}
{{- define "kvctrl.goMemoryLimit" -}}
{{- with dig "limits" "memory" "" (.Values.resources | default dict) -}}
  {{- $bytes := mulf (include "kvctrl.bytes" .) 0.9 | int64 -}}
  {{- if gt $bytes 0 }}{{ $bytes }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* kvctrl.image is the image of kvctrld. */}}
{{- define "kvctrl.image" -}}
{{ include "kvctrl.imageReference" (list . (merge (dict) .Values.image (dict "tag" .Chart.AppVersion))) }}
{{- end -}}

{{/*
kvctrl.imageReference is the name of an image. Its argument is a list of the root context and the image's values. A
repository that names its own registry keeps it.
*/}}
{{- define "kvctrl.imageReference" -}}
{{- $image := last . -}}
{{- if regexMatch ":[^/]*$" $image.repository -}}
  {{- fail (printf "image.repository must not include a tag or digest, but is %s: use the values tag and digest" $image.repository) -}}
{{- end -}}
{{- $registry := ((first .).Values.global).imageRegistry | default $image.registry -}}
{{- if and $registry (not (regexMatch "^(localhost|[^/]*[.:][^/]*)/" $image.repository)) -}}
  {{- trimSuffix "/" $registry }}/
{{- end -}}
{{ $image.repository }}:{{ $image.tag }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{/* kvctrl.imagePullSecrets is a JSON list. Parent charts write global.imagePullSecrets as names or as objects. */}}
{{- define "kvctrl.imagePullSecrets" -}}
{{- $secrets := .Values.imagePullSecrets | default list -}}
{{- range (.Values.global).imagePullSecrets -}}
  {{- $secrets = append $secrets (kindIs "string" . | ternary (dict "name" .) .) -}}
{{- end -}}
{{- uniq $secrets | toJson -}}
{{- end -}}

{{/* kvctrl.override is the first map of a list as YAML, overridden by the fields of the second that are not blank. */}}
{{- define "kvctrl.override" -}}
{{- $result := first . -}}
{{- range $field, $value := last . -}}
  {{- if not (kindIs "invalid" $value) -}}
    {{- $_ := set $result $field $value -}}
  {{- end -}}
{{- end -}}
{{- toYaml $result -}}
{{- end -}}

{{/* kvctrl.podSecurityContext is the security context of the replicas and of the test pod. */}}
{{- define "kvctrl.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- if not .Values.openshift.enabled -}}
  {{- $context = merge $context (dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001) -}}
{{- end -}}
{{- include "kvctrl.override" (list $context (.Values.podSecurityContext | default dict)) -}}
{{- end -}}

{{/* kvctrl.env is the container's environment: per-pod settings, secrets, and settings of the CLI. */}}
{{- define "kvctrl.env" -}}
{{- $config := include "kvctrl.config" . | fromJson -}}
{{- $overrides := include "kvctrl.overrides" . | fromJson -}}
{{- $ports := include "kvctrl.ports" . | fromJson -}}
{{- $scheme := include "kvctrl.scheme" . -}}
{{- $podHost := printf "$(POD).%s" (include "kvctrl.peerDomain" .) -}}
{{- $podURL := printf "%s://%s:%d" $scheme $podHost (int $ports.rest) -}}
{{- $variables := dict "KVCTRL_CONFIG" (dict "value" "/etc/kvctrl/config.yaml") -}}

{{- /* Variables take precedence over the config file, so a setting in .Values.config gets no variable. */ -}}
{{- $perPod := dict "node-id" "$(POD)" "advertise-url" $podURL "peer-advertise" (printf "%s:%d" $podHost (int $ports.peer)) -}}
{{- range $key, $value := $perPod -}}
  {{- if not (hasKey $overrides $key) -}}
    {{- $_ := set $variables (printf "KVCTRL_%s" ($key | upper | replace "-" "_")) (dict "value" $value) -}}
  {{- end -}}
{{- end -}}
{{- with include "kvctrl.goMemoryLimit" . -}}
  {{- $_ := set $variables "GOMEMLIMIT" (dict "value" .) -}}
{{- end -}}

{{- /* "kubectl exec ... kvctrld status" connects to KVCTRL_ADDR. With TLS, the host must match the certificate. */ -}}
{{- $localURL := eq $scheme "https" | ternary $podURL (printf "http://127.0.0.1:%d" (int $ports.rest)) -}}
{{- $_ := set $variables "KVCTRL_ADDR" (dict "value" $localURL) -}}
{{- with get $config "join-ca" -}}
  {{- $_ := set $variables "KVCTRL_CACERT" (dict "value" .) -}}
{{- end -}}
{{- if get $config "tls-ca" -}}
  {{- $_ := set $variables "KVCTRL_CERT" (dict "value" (get $config "tls-cert")) -}}
  {{- $_ := set $variables "KVCTRL_KEY" (dict "value" (get $config "tls-key")) -}}
{{- end -}}
{{- with .Values.auth.existingSecret -}}
  {{- $token := dict "name" . "key" "replica.token" -}}
  {{- $apiKey := dict "name" . "key" "api-key" "optional" true -}}
  {{- $_ := set $variables "KVCTRL_TOKEN" (dict "valueFrom" (dict "secretKeyRef" $token)) -}}
  {{- $_ := set $variables "LMCACHE_API_KEY" (dict "valueFrom" (dict "secretKeyRef" $apiKey)) -}}
{{- end -}}
{{- /*
kvctrl.checkAccess has required the NetworkPolicy. This is not in the config file, which pods of an older release would
reject if they restarted during an upgrade.
*/ -}}
{{- if and (include "kvctrl.needsPeerTrust" .) (not (hasKey $overrides "trust-peer-network")) -}}
  {{- $_ := set $variables "KVCTRL_TRUST_PEER_NETWORK" (dict "value" "true") -}}
{{- end -}}

{{- range .Values.extraEnv -}}
  {{- $_ := unset $variables .name -}}
{{- end -}}
{{- $env := list (dict "name" "POD" "valueFrom" (dict "fieldRef" (dict "apiVersion" "v1" "fieldPath" "metadata.name"))) -}}
{{- range $name, $source := $variables -}}
  {{- $env = append $env (set $source "name" $name) -}}
{{- end -}}
{{- concat $env (.Values.extraEnv | default list) | toYaml -}}
{{- end -}}

{{/*
kvctrl.probes are the container's probes. A replica receives traffic once it has replayed its log,
and then for as long as it responds and is not partitioned from the leader. /readyz is not the
readiness probe, because every election would remove all endpoints from the Service.
*/}}
{{- define "kvctrl.probes" -}}
{{- $config := include "kvctrl.config" . | fromJson -}}
{{- if get $config "tls-ca" -}}
{{- /* The kubelet has no client certificate, so the probes run the CLI if the REST ports require one.
The CLI cannot query /servingz, so a partitioned replica stays ready. */ -}}
startupProbe:
  exec: {command: [kvctrld, status]}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 1000000
readinessProbe:
  exec: {command: [kvctrld, alive]}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 2
livenessProbe:
  exec: {command: [kvctrld, alive]}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
{{- else -}}
{{- $port := (include "kvctrl.ports" . | fromJson).rest | int -}}
{{- $scheme := include "kvctrl.scheme" . | upper -}}
startupProbe:
  httpGet: {path: /readyz, port: {{ $port }}, scheme: {{ $scheme }}}
  periodSeconds: 1
  failureThreshold: 1000000
readinessProbe:
  httpGet: {path: /servingz, port: {{ $port }}, scheme: {{ $scheme }}}
  periodSeconds: 1
  failureThreshold: 2
livenessProbe:
  httpGet: {path: /healthz, port: {{ $port }}, scheme: {{ $scheme }}}
  periodSeconds: 10
  failureThreshold: 6
{{- end -}}
{{- end -}}
