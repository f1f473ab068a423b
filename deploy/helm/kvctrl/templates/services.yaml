{{- $name := include "kvctrl.fullname" . -}}
{{- $ports := include "kvctrl.ports" . | fromJson -}}
# The Service for MP servers, engines, routers and the CLI.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" $name "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  selector: {{- include "kvctrl.selectorLabels" . | nindent 4 }}
  {{- range $field, $value := pick .Values.service "type" "loadBalancerSourceRanges" }}
  {{- with $value }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  {{- include "kvctrl.ipFamilies" . }}
  # All connections of a worker or MP server should reach the same replica, so that its events stay in order.
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86400}}
  ports:
    {{- range $portName, $port := omit $ports "peer" }}
    - {name: {{ $portName }}, port: {{ $port }}}
    {{- end }}
{{- if (.Values.httpService).enabled }}
---
# The Service for clients outside of the Kubernetes cluster. It has only the ports that support authentication and TLS.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-http" $name) "annotations" .Values.httpService.annotations) | nindent 2 }}
spec:
  selector: {{- include "kvctrl.selectorLabels" . | nindent 4 }}
  type: {{ .Values.httpService.type | default "LoadBalancer" }}
  {{- with .Values.httpService.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- include "kvctrl.ipFamilies" . }}
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86400}}
  ports:
    {{- range $portName, $port := pick $ports "rest" "coordinator" }}
    - {name: {{ $portName }}, port: {{ $port }}}
    {{- end }}
{{- end }}
---
# This headless Service gives each replica a DNS name that resolves before the replica is ready.
# Prometheus also discovers the replicas through this Service.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-peers" $name) "labels" (dict "app.kubernetes.io/component" "peers")) | nindent 2 }}
spec:
  selector: {{- include "kvctrl.selectorLabels" . | nindent 4 }}
  clusterIP: None
  {{- include "kvctrl.ipFamilies" . }}
  publishNotReadyAddresses: true
  ports:
    {{- range $portName, $port := pick $ports "rest" "coordinator" "peer" }}
    - {name: {{ $portName }}, port: {{ $port }}}
    {{- end }}
---
# This headless Service resolves to the ready replicas only. A replica without a leader resolves the
# name to find out whether it is partitioned or the whole cluster has lost its quorum.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-ready" $name)) | nindent 2 }}
spec:
  selector: {{- include "kvctrl.selectorLabels" . | nindent 4 }}
  clusterIP: None
  {{- include "kvctrl.ipFamilies" . }}
  ports:
    - {name: rest, port: {{ $ports.rest }}}
