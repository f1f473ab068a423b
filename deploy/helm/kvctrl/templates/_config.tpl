{{/*
kvctrl.overrides is .Values.config as JSON, with the keys spelled as flag names. kvctrld also
accepts underscores and LMCache's names, which must replace the chart's defaults too. Helm users
expect camelCase to work.
*/}}
{{- define "kvctrl.overrides" -}}
{{- $overrides := dict -}}
{{- range $key, $value := .Values.config -}}
  {{- $key = regexReplaceAll "([a-z])([A-Z])" $key "${1}-${2}" -}}
  {{- $key = regexReplaceAll "([A-Z0-9])([A-Z][a-z])" $key "${1}-${2}" -}}
  {{- $_ := set $overrides ($key | lower | replace "_" "-" | trimPrefix "controller-") $value -}}
{{- end -}}
{{- toJson $overrides -}}
{{- end -}}

{{/* kvctrl.scheme is the URL scheme of the REST ports. */}}
{{- define "kvctrl.scheme" -}}
{{- $overrides := include "kvctrl.overrides" . | fromJson -}}
{{- if or .Values.tls.existingSecret (get $overrides "tls-cert") }}https{{ else }}http{{ end -}}
{{- end -}}

{{/* kvctrl.config is the content of the config file as JSON: the chart's defaults and the overrides. */}}
{{- define "kvctrl.config" -}}
{{- $name := include "kvctrl.fullname" . -}}
{{- $overrides := include "kvctrl.overrides" . | fromJson -}}

{{- /* The first three replicas bootstrap the cluster, so scaling between 3 and 5 restarts no pod. */ -}}
{{- $bootstrapCount := min .Values.replicaCount 3 | int -}}
{{- $joinCount := get $overrides "bootstrap-expect" | int | max 3 | min .Values.replicaCount | int -}}
{{- $restPort := get $overrides "port" | default 9000 | int -}}
{{- $join := list -}}
{{- range $ordinal := until $joinCount -}}
  {{- $host := printf "%s-%d.%s" $name $ordinal (include "kvctrl.peerDomain" $) -}}
  {{- $join = append $join (printf "%s://%s:%d" (include "kvctrl.scheme" $) $host $restPort) -}}
{{- end -}}

{{- /*
The image's KVCTRL_DATA_DIR=/data takes precedence over data-dir. Neither may change, because existing releases have
their data there.
*/ -}}
{{- $config := dict
  "advertise-host" (include "kvctrl.serviceHost" .)
  "bootstrap-expect" $bootstrapCount
  "coordinator-port" 9300
  "data-dir" "/data/kvctrl"
  "peer-addr" "0.0.0.0:9400"
  "ready-dns-name" (printf "%s-ready.%s.svc" $name .Release.Namespace)
-}}
{{- /*
A single replica lists itself, so that pods added by "kubectl scale" join it instead of bootstrapping clusters of their
own. It recognizes itself by its advertised URL, so this does not work with a custom one.
*/ -}}
{{- $hasCustomURL := hasKey $overrides "advertise-url" -}}
{{- range .Values.extraEnv -}}
  {{- $hasCustomURL = or $hasCustomURL (eq .name "KVCTRL_ADVERTISE_URL") -}}
{{- end -}}
{{- if or (gt $joinCount 1) (not $hasCustomURL) -}}
  {{- $_ := set $config "join" $join -}}
{{- end -}}
{{- if .Values.auth.existingSecret -}}
  {{- $_ := set $config "auth-file" "/etc/kvctrl-tokens/tokens.yaml" -}}
  {{- $_ := set $config "token-file" "/etc/kvctrl-tokens/replica.token" -}}
{{- end -}}
{{- if .Values.tls.existingSecret -}}
  {{- $_ := set $config "tls-cert" "/etc/kvctrl-tls/tls.crt" -}}
  {{- $_ := set $config "tls-key" "/etc/kvctrl-tls/tls.key" -}}
  {{- $_ := set $config "join-ca" "/etc/kvctrl-tls/ca.crt" -}}
  {{- if not (kindIs "bool" .Values.tls.peer) -}}
    {{- $_ := set $config "peer-tls-cert" "" -}}
  {{- else if .Values.tls.peer -}}
    {{- $_ := set $config "peer-tls-cert" "/etc/kvctrl-tls/tls.crt" -}}
    {{- $_ := set $config "peer-tls-key" "/etc/kvctrl-tls/tls.key" -}}
    {{- $_ := set $config "peer-tls-ca" "/etc/kvctrl-tls/ca.crt" -}}
  {{- end -}}
{{- else if kindIs "invalid" .Values.tls.existingSecret -}}
  {{- $_ := set $config "tls-cert" "" -}}
{{- end -}}
{{- if (.Values.backup).enabled -}}
  {{- $_ := set $config "backup-dir" "/backup/kvctrl" -}}
{{- else if (.Values.backup).existingClaim -}}
  {{- fail "backup.existingClaim requires backup.enabled=true" -}}
{{- end -}}
{{- if eq (toString (.Values.inProcess).enabled) "false" -}}
  {{- $_ := set $config "in-process" false -}}
{{- end -}}
{{- with (.Values.l2).limit -}}
  {{- $_ := set $config "l2-limit" . -}}
{{- end -}}
{{- with (.Values.l2).maxIdle -}}
  {{- $_ := set $config "l2-max-idle" . -}}
{{- end -}}
{{- if .Values.podMap -}}
  {{- $_ := set $config "kv-events-map" "/etc/kvctrl/map.yaml" -}}
{{- end -}}
{{- if .Values.llmd.enabled -}}
  {{- $routers := printf "tcp://%s-llm-d.%s.svc:%d" $name .Release.Namespace (.Values.llmd.port | default 5557 | int) -}}
  {{- $_ := set $config "kv-events-connect" (list $routers) -}}
{{- end -}}

{{- /*
This loop replaces mergeOverwrite, which treats 0, false and "" as unset. A null value removes a setting. If that turns
off authentication or TLS, the setting stays in the file as a blank, which the replicas report.
*/ -}}
{{- range $key, $value := $overrides -}}
  {{- if not (kindIs "invalid" $value) -}}
    {{- $_ := set $config $key $value -}}
  {{- else if regexMatch "^(auth-file|api-key-file|(peer-)?tls-.*)$" $key -}}
    {{- $_ := set $config $key "" -}}
  {{- else -}}
    {{- $_ := unset $config $key -}}
  {{- end -}}
{{- end -}}
{{- toJson $config -}}
{{- end -}}

{{/*
kvctrl.hasSetting is "true" if config or extraEnv sets any of some settings, and otherwise empty. Its argument is a list
of the root context and the settings' names.
*/}}
{{- define "kvctrl.hasSetting" -}}
{{- $config := include "kvctrl.config" (first .) | fromJson -}}
{{- $found := false -}}
{{- range $name := rest . -}}
  {{- $found = or $found (get $config $name) -}}
  {{- range (first $).Values.extraEnv -}}
    {{- if eq .name (printf "KVCTRL_%s" ($name | upper | replace "-" "_")) -}}
      {{- $found = or $found .value .valueFrom -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if $found }}true{{ end -}}
{{- end -}}

{{/* kvctrl.authenticates is "true" if the replicas require credentials or refuse to start, and otherwise empty. */}}
{{- define "kvctrl.authenticates" -}}
{{- $found := or .Values.auth.existingSecret (include "kvctrl.hasSetting" (list . "auth-file" "api-key-file" "tls-ca")) -}}
{{- range .Values.extraEnv -}}
  {{- if and (regexMatch "^LMCACHE_(HTTP_)?API_KEY(_FILE)?$" .name) (include "kvctrl.ports" $ | fromJson).coordinator -}}
    {{- $found = true -}}
  {{- end -}}
{{- end -}}
{{- if $found }}true{{ end -}}
{{- end -}}

{{/* kvctrl.needsPeerTrust is "true" if the replicas start only with trust-peer-network, and otherwise empty. */}}
{{- define "kvctrl.needsPeerTrust" -}}
{{- if and (include "kvctrl.authenticates" .) (not (include "kvctrl.hasSetting" (list . "peer-tls-cert" "trust-peer-network"))) }}true{{ end -}}
{{- end -}}

{{/* kvctrl.hasNetworkPolicy is "true" if the policies are enabled and have clients to admit, and otherwise empty. */}}
{{- define "kvctrl.hasNetworkPolicy" -}}
{{- if and (include "kvctrl.isEnabled" .Values.networkPolicy.enabled) .Values.networkPolicy.clients }}true{{ end -}}
{{- end -}}

{{/* kvctrl.publishedBy is the value that publishes the HTTP ports outside of Kubernetes, or empty. */}}
{{- define "kvctrl.publishedBy" -}}
{{- if has .Values.service.type (list "NodePort" "LoadBalancer") -}}
  service.type={{ .Values.service.type }}
{{- else if and (.Values.httpService).enabled (ne (toString .Values.httpService.type) "ClusterIP") -}}
  httpService.enabled
{{- end -}}
{{- end -}}

{{/*
kvctrl.ports maps the name of each open port to its number, as JSON. The ports follow the config file.
"old-pull" is the event port of in-process engines with LMCache older than 0.3.12.
*/}}
{{- define "kvctrl.ports" -}}
{{- $config := include "kvctrl.config" . | fromJson -}}
{{- $ports := dict "pull" 8300 "reply" 8400 "heartbeat" 8082 "old-pull" 9001 -}}
{{- with get $config "monitor-ports" -}}
  {{- $ports = kindIs "string" . | ternary (toString . | fromJson) . -}}
  {{- if or (not (kindIs "map" $ports)) (hasKey $ports "Error") -}}
    {{- fail "config.monitor-ports must be a map or a JSON object, such as {pull: 8300, reply: 8400, heartbeat: 8082}" -}}
  {{- end -}}
{{- end -}}
{{- if hasKey $config "monitor-port" -}}
  {{- $_ := set $ports "old-pull" (get $config "monitor-port") -}}
{{- end -}}
{{- $inProcess := not (regexMatch "^(false|f|no|n|off|0)$" (get $config "in-process" | toString | lower)) -}}
{{- if not $inProcess -}}
  {{- $ports = dict -}}
{{- end -}}
{{- $_ := set $ports "rest" (get $config "port" | default 9000) -}}
{{- $_ := set $ports "coordinator" (get $config "coordinator-port") -}}
{{- if not (or $inProcess (hasKey $config "coordinator-port")) -}}
  {{- $_ := set $ports "coordinator" 9300 -}}
{{- end -}}
{{- $_ := set $ports "peer" (get $config "peer-addr" | default ":9400" | splitList ":" | last) -}}
{{- range .Values.service.kvEventPorts -}}
  {{- $_ := set $ports (printf "events-%d" (int .)) . -}}
{{- end -}}
{{- $open := dict -}}
{{- range $name, $port := $ports -}}
  {{- if gt (int $port) 0 -}}
    {{- $_ := set $open $name (int $port) -}}
  {{- end -}}
{{- end -}}
{{- toJson $open -}}
{{- end -}}
