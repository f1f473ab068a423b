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
{{- $defaults := dict "l1SizeGB" 20 "recomputeFailedLoads" true "isolatedIPC" true "minReadySeconds" 20 -}}
{{- $mp := include "kvctrl.override" (list $defaults .Values.mpServers) | fromYaml -}}
{{- $user := dict -}}
{{- if not .Values.openshift.enabled -}}
  {{- $user = dict "runAsUser" 1000 "runAsGroup" 1000 "fsGroup" 1000 -}}
{{- end -}}
{{- range $section, $fields := dict
  "image" (dict "repository" "lmcache/vllm-openai" "tag" "v0.5.7" "pullPolicy" "IfNotPresent")
  "disk" (dict "enabled" true "hostPath" "/var/cache/lmcache")
  "p2p" (dict "enabled" false)
  "drain" (dict "enabled" false "timeoutSeconds" 570)
  "agent" (dict "resources" (dict "requests" (dict "cpu" "50m" "memory" "200Mi")))
  "podSecurityContext" $user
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
  "--chunk-size" "use config.mp-chunk-size"
  "--coordinator-url" "the servers connect through their agents"
  "--hash-algorithm" "use config.hash-algorithm"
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
{{- range concat ($mp.extraArgs | default list) ($mp.agent.extraArgs | default list) -}}
  {{- if regexMatch "^--[^= ]+ " . -}}
    {{- fail (printf "extraArgs has %q as one argument: write --flag=value" .) -}}
  {{- end -}}
{{- end -}}
{{- with join " " $mp.extraArgs | regexFind `--(http-)?host[= ](127\.[0-9.]+|localhost|::1)` -}}
  {{- fail (printf "mpServers.extraArgs must not set %s: other pods could not reach the server" .) -}}
{{- end -}}
{{- include "kvctrl.mp.checkHashing" . -}}
{{- include "kvctrl.mp.checkStorage" . -}}
{{- include "kvctrl.mp.checkDiskLimit" . -}}
{{- end -}}

{{/* kvctrl.mp.checkHashing fails if the servers and the replicas would not compute the same keys for a prompt. */}}
{{- define "kvctrl.mp.checkHashing" -}}
{{- $config := include "kvctrl.config" . | fromJson -}}
{{- range .Values.mpServers.extraEnv -}}
  {{- if eq .name "PYTHONHASHSEED" -}}
    {{- fail "mpServers.extraEnv must not set PYTHONHASHSEED: use extraEnv, which passes it to the replicas and the servers" -}}
  {{- end -}}
{{- end -}}
{{- $algorithm := get $config "hash-algorithm" | default "blake3" | toString -}}
{{- $seed := regexFind "@seed=[^,]*" $algorithm | trimPrefix "@seed=" -}}
{{- $hasSeed := false -}}
{{- range .Values.extraEnv -}}
  {{- if eq .name "PYTHONHASHSEED" -}}
    {{- $hasSeed = true -}}
    {{- if and $seed .value (ne $seed (toString .value)) -}}
      {{- fail (printf "config.hash-algorithm has the seed %s, but the servers get PYTHONHASHSEED=%v: make them equal" $seed .value) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if not (regexMatch "^(blake3|(builtin|(sha256|xxhash)(_cbor)?)(@seed=.+)?)$" $algorithm) -}}
  {{- fail (printf "config.hash-algorithm must be blake3, builtin, sha256, sha256_cbor, xxhash or xxhash_cbor, not %s" $algorithm) -}}
{{- else if not (or $hasSeed (has $algorithm (list "blake3" "builtin"))) -}}
  {{- fail (printf "config.hash-algorithm %s requires PYTHONHASHSEED in extraEnv" $algorithm) -}}
{{- else if and (eq $algorithm "builtin") (hasSuffix "/vllm-openai" (include "kvctrl.mp.values" . | fromJson).image.repository) -}}
  {{- fail "config.hash-algorithm builtin is for servers without vLLM, but mpServers.image contains it: use blake3" -}}
{{- end -}}
{{- if and (hasKey $config "mp-chunk-size") (lt (get $config "mp-chunk-size" | int) 1) -}}
  {{- fail (printf "config.mp-chunk-size must be a positive number of tokens, not %v" (get $config "mp-chunk-size")) -}}
{{- end -}}
{{- if and (hasKey $config "chunk-size") (not (include "kvctrl.ports" . | fromJson).pull) -}}
  {{- fail "config.chunk-size applies only to in-process engines, which are turned off: use config.mp-chunk-size" -}}
{{- end -}}
{{- end -}}

{{/* kvctrl.mp.checkStorage fails if kvctrl could not manage the servers' L2 adapters, or a drain would have no target. */}}
{{- define "kvctrl.mp.checkStorage" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
{{- $types := $mp.disk.enabled | ternary (list "fs") (list) -}}
{{- $hasTarget := $mp.p2p.enabled -}}
{{- /* An adapter's JSON follows its flag, in the same argument or in the next. */ -}}
{{- $previous := "" -}}
{{- range $mp.extraArgs -}}
  {{- if or (hasPrefix "--l2-adapter=" .) (eq $previous "--l2-adapter") -}}
    {{- $adapter := trimPrefix "--l2-adapter=" . | fromJson -}}
    {{- if not $adapter.type -}}
      {{- fail (printf "mpServers.extraArgs has an --l2-adapter that is not a JSON object with a type: %s" .) -}}
    {{- end -}}
    {{- if has $adapter.type $types -}}
      {{- fail (printf "mpServers.extraArgs adds a second %s adapter, which kvctrl could not limit or purge. mpServers.disk.enabled counts as an fs adapter" $adapter.type) -}}
    {{- end -}}
    {{- $types = append $types $adapter.type -}}
    {{- $hasTarget = or $hasTarget $adapter.shared -}}
  {{- end -}}
  {{- $hasTarget = or $hasTarget (hasPrefix "--p2p-advertise-url" .) -}}
  {{- $previous = . -}}
{{- end -}}
{{- if and $mp.drain.enabled (not $hasTarget) -}}
  {{- fail `mpServers.drain.enabled requires mpServers.p2p.enabled, or an --l2-adapter with "shared": true in mpServers.extraArgs` -}}
{{- end -}}
{{- end -}}

{{/*
kvctrl.mp.checkDiskLimit fails unless a limit covers the pools NODE/fs, which LMCache would let grow until the nodes'
disks are full. The limit "declared" does not count, because that adapter declares no capacity.
*/}}
{{- define "kvctrl.mp.checkDiskLimit" -}}
{{- $disk := (include "kvctrl.mp.values" . | fromJson).disk -}}
{{- $limits := get (include "kvctrl.config" . | fromJson) "l2-limit" | toStrings | join "," -}}
{{- range .Values.extraEnv -}}
  {{- if eq .name "KVCTRL_L2_LIMIT" -}}
    {{- $limits = .valueFrom | empty | ternary (toString .value) "1" -}}
  {{- end -}}
{{- end -}}
{{- $coversDisk := regexReplaceAll `\s*=\s*` $limits "=" | regexMatch `(^|[,\s])((fs|[^=,\s]*(/fs|\*))=)?[0-9.]+ ?[A-Za-z]*($|[,\s])` -}}
{{- if and $disk.enabled (not $coversDisk) -}}
  {{- fail (printf "%s would grow on each node until its disk is full: set l2.limit to a size such as 200GiB or fs=200GiB, or set mpServers.disk.enabled=false" $disk.hostPath) -}}
{{- end -}}
{{- end -}}
