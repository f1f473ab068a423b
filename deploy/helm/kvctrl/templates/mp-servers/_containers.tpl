{{/* kvctrl.mp.server is the MP server's container. */}}
{{- define "kvctrl.mp.server" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
name: lmcache
image: {{ include "kvctrl.imageReference" (list . $mp.image) | quote }}
imagePullPolicy: {{ $mp.image.pullPolicy }}
# If its kernels do not match PyTorch, LMCache falls back to code that can store wrong KV data.
command:
  - sh
  - -c
  - |
    python3 -c 'import torch
    if torch.cuda.is_available(): import lmcache.cuda_ops' ||
      { echo "LMCache's GPU kernels do not load. Set mpServers.image to an image with a supported pair."; exit 1; }
    exec lmcache server "$@"
  - lmcache
args:
  - --instance-id=$(KVCTRL_INSTANCE_ID)
  - --host=0.0.0.0
  - --port=5555
  - --http-host=0.0.0.0
  - --http-port=8080
  - --l1-size-gb={{ $mp.l1SizeGB }}
  - --eviction-policy=LRU
  - --coordinator-url=http://127.0.0.1:9300
  - --coordinator-advertise-ip=$(POD_IP)
  - --coordinator-event-reporting
  {{- $config := include "kvctrl.config" . | fromJson }}
  {{- with get $config "hash-algorithm" }}
  - --hash-algorithm={{ toString . | splitList "@" | first }}
  {{- end }}
  {{- with get $config "mp-chunk-size" }}
  - --chunk-size={{ int . }}
  {{- end }}
  {{- if $mp.isolatedIPC }}
  - --isolated-ipc
  {{- end }}
  {{- /* The order matters, because the server presents its first key to kvctrl. */}}
  {{- if .Values.auth.existingSecret }}
  - --api-key-file=/etc/kvctrl-keys/api-key
  {{- end }}
  {{- if $mp.engineKeySecret }}
  - --api-key-file=/etc/kvctrl-keys/engine-key
  {{- end }}
  {{- if $mp.p2p.enabled }}
  - --p2p-advertise-url=$(POD_IP):8500
  - --l1-align-bytes=65536
  {{- end }}
  {{- if $mp.disk.enabled }}
  - '--l2-adapter={"type": "fs", "base_path": "/var/cache/lmcache"}'
  {{- end }}
  {{- range $mp.extraArgs }}
  - {{ quote . }}
  {{- end }}
env: {{- include "kvctrl.mp.serverEnv" . | nindent 2 }}
ports:
  - {name: engine, containerPort: 5555}
  - {name: http, containerPort: 8080}
{{- $requests := dict "cpu" "2" "memory" (printf "%dGi" (ceil $mp.l1SizeGB | add 5)) }}
resources: {{- $mp.resources | default (dict "requests" $requests) | toYaml | nindent 2 }}
securityContext: {{- $mp.securityContext | default (dict "allowPrivilegeEscalation" false) | toYaml | nindent 2 }}
# A large L1 can take minutes to allocate.
startupProbe:
  httpGet: {path: /healthcheck, port: http}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 450
# There is no readiness probe, because the node's engines have no other server to turn to.
livenessProbe:
  httpGet: {path: /healthcheck, port: http}
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 6
{{- if $mp.drain.enabled }}
lifecycle:
  preStop:
    exec: {command: [python3, /etc/kvctrl-drain-hook/drain-hook.py]}
{{- end }}
volumeMounts:
  {{- include "kvctrl.mp.sharedMounts" . | trim | nindent 2 }}
  {{- if not $mp.isolatedIPC }}
  - {name: shm, mountPath: /dev/shm}
  {{- end }}
  {{- if $mp.drain.enabled }}
  - {name: drain-hook, mountPath: /etc/kvctrl-drain-hook, readOnly: true}
  {{- end }}
{{- end -}}

{{/* kvctrl.mp.serverEnv is the environment of the MP server and its drain hook. */}}
{{- define "kvctrl.mp.serverEnv" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
{{- /* The server must see all GPUs of its node, but requests none, so that they stay available to the engines. */ -}}
{{- $variables := dict
  "KVCTRL_INSTANCE_ID" (dict "valueFrom" (dict "fieldRef" (dict "apiVersion" "v1" "fieldPath" "spec.nodeName")))
  "POD_IP" (dict "valueFrom" (dict "fieldRef" (dict "apiVersion" "v1" "fieldPath" "status.podIP")))
  "NVIDIA_VISIBLE_DEVICES" (dict "value" "all")
  "NVIDIA_DRIVER_CAPABILITIES" (dict "value" "all")
-}}
{{- if $mp.drain.enabled -}}
  {{- $_ := set $variables "KVCTRL_ADDR" (dict "value" "http://127.0.0.1:9300") -}}
  {{- $_ := set $variables "KVCTRL_DRAIN_TIMEOUT" (dict "value" (toString $mp.drain.timeoutSeconds)) -}}
  {{- $_ := set $variables "KVCTRL_DRAIN_RESTART" (dict "value" (toString $mp.disk.enabled)) -}}
  {{- if .Values.auth.existingSecret -}}
    {{- $_ := set $variables "LMCACHE_API_KEY_FILE" (dict "value" "/etc/kvctrl-keys/api-key") -}}
  {{- end -}}
{{- end -}}
{{- range .Values.extraEnv -}}
  {{- if eq .name "PYTHONHASHSEED" -}}
    {{- $_ := set $variables .name (omit . "name") -}}
  {{- end -}}
{{- end -}}
{{- range $mp.extraEnv -}}
  {{- $_ := unset $variables .name -}}
{{- end -}}
{{- $env := list -}}
{{- range $name, $source := $variables -}}
  {{- $env = append $env (set $source "name" $name) -}}
{{- end -}}
{{- concat $env ($mp.extraEnv | default list) | toYaml -}}
{{- end -}}

{{/* kvctrl.mp.agent is the agent's container. As a sidecar, it starts before the server and stops after it. */}}
{{- define "kvctrl.mp.agent" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
{{- /* The seeds do not depend on replicaCount, so that scaling restarts no server. The agent learns the other replicas. */ -}}
{{- $seeds := list -}}
{{- range $ordinal := until 3 -}}
  {{- $host := printf "%s-%d.%s" (include "kvctrl.fullname" $) $ordinal (include "kvctrl.peerDomain" $) -}}
  {{- $seeds = append $seeds (printf "%s://%s:%v" (include "kvctrl.scheme" $) $host (include "kvctrl.ports" $ | fromJson).coordinator) -}}
{{- end -}}
name: kvctrl-agent
image: {{ include "kvctrl.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy | default "IfNotPresent" }}
restartPolicy: Always
command: [kvctrld, agent]
args:
  - --coordinator={{ join "," $seeds }}
  - --data-dir=/data/agent
  - --metrics-listen=:9310
  {{- if .Values.auth.existingSecret }}
  - --api-key-file=/etc/kvctrl-keys/api-key
  {{- end }}
  {{- if .Values.tls.existingSecret }}
  - --cacert=/etc/kvctrl-ca/ca.crt
  {{- end }}
  {{- range $mp.agent.extraArgs }}
  - {{ quote . }}
  {{- end }}
ports:
  - {name: agent-metrics, containerPort: 9310}
resources: {{- toYaml $mp.agent.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
volumeMounts:
  {{- include "kvctrl.mp.sharedMounts" . | trim | nindent 2 }}
  - {name: agent, mountPath: /data}
  {{- if .Values.tls.existingSecret }}
  - {name: ca, mountPath: /etc/kvctrl-ca, readOnly: true}
  {{- end }}
{{- end -}}

{{/*
kvctrl.mp.sharedMounts are the mounts of both containers. The agent must see each disk at the same path as the server,
and needs write access to confirm the disk of an idle one.
*/}}
{{- define "kvctrl.mp.sharedMounts" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
{{- if .Values.auth.existingSecret }}
- {name: keys, mountPath: /etc/kvctrl-keys, readOnly: true}
{{- end }}
{{- if $mp.disk.enabled }}
- {name: disk, mountPath: /var/cache/lmcache}
{{- end }}
{{- with $mp.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/*
kvctrl.mp.chown gives the disk to the pod's user, because the kubelet creates a hostPath for root and ignores fsGroup.
A failure does not stop the pod: NFS with root_squash refuses any chown, although the directory may be writable.
*/}}
{{- define "kvctrl.mp.chown" -}}
{{- $mp := include "kvctrl.mp.values" . | fromJson -}}
name: chown-disk
image: {{ include "kvctrl.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy | default "IfNotPresent" }}
{{- $owner := printf "%d:%d" (int $mp.podSecurityContext.runAsUser) (int $mp.podSecurityContext.runAsGroup) }}
command: [sh, -c, "chown {{ $owner }} /var/cache/lmcache || echo Make sure that {{ $owner }} can write to mpServers.disk.hostPath."]
workingDir: /
resources: {{- toYaml $mp.agent.resources | nindent 2 }}
securityContext:
  runAsUser: 0
  runAsNonRoot: false
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL], add: [CHOWN]}
  seccompProfile: {type: RuntimeDefault}
volumeMounts:
  - {name: disk, mountPath: /var/cache/lmcache}
{{- end -}}
