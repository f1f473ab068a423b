{{- $ports := include "kvctrl.ports" . | fromJson -}}
{{- $config := include "kvctrl.config" . | fromJson -}}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" -}}
# "helm test" connects through the Service, and fails if the cluster reports a problem or lacks one of the MP servers.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "kvctrl.fullname" . }}-test
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (include "kvctrl.testLabels" . | fromYaml) (.Values.commonLabels | default dict) | toYaml | nindent 4 }}
  annotations: {{- merge $hook (.Values.commonAnnotations | default dict) | toYaml | nindent 4 }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{- include "kvctrl.podSecurityContext" . | nindent 4 }}
  {{- with include "kvctrl.imagePullSecrets" . | fromJsonArray }}
  imagePullSecrets: {{ toJson . }}
  {{- end }}
  {{- range $field := list "nodeSelector" "tolerations" }}
  {{- with get $.Values $field }}
  {{- dict $field . | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  containers:
    - name: status
      image: {{ include "kvctrl.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy | default "IfNotPresent" }}
      workingDir: /
      command:
        - sh
        - -ec
        - |
          {{- if (.Values.mpServers).enabled }}
          check_servers() {
            pods=$(getent ahosts {{ include "kvctrl.fullname" . }}-servers.{{ .Release.Namespace }}.svc | cut -d ' ' -f 1 | sort -u)
            [ -n "$pods" ] || echo "{{ include "kvctrl.mp.fullname" . }} has no running pod. Check mpServers.nodeSelector."
            instances=$(kvctrld instances --json) || true
            for ip in $pods; do
              case $instances in
              *"\"$ip\""*) ;;
              *) echo "The MP server at $ip has not registered. Check the logs of its pod and its agent." ;;
              esac
            done
          }
          # A server that has started before the replicas registers a few seconds after them.
          for attempt in $(seq 30); do
            errors=$(check_servers)
            [ -n "$errors" ] || break
            sleep 2
          done
          [ -z "$errors" ] || { echo "$errors"; exit 1; }
          {{- end }}
          kvctrld status --strict
      env:
        - {name: KVCTRL_ADDR, value: "{{ include "kvctrl.scheme" . }}://{{ include "kvctrl.serviceHost" . }}:{{ $ports.coordinator | default $ports.rest }}"}
        {{- with .Values.auth.existingSecret }}
        - {name: KVCTRL_TOKEN, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: replica.token}}}
        {{- end }}
        {{- if .Values.tls.existingSecret }}
        - {name: KVCTRL_CACERT, value: /etc/kvctrl-tls/ca.crt}
        {{- if get $config "tls-ca" }}
        - {name: KVCTRL_CERT, value: /etc/kvctrl-tls/tls.crt}
        - {name: KVCTRL_KEY, value: /etc/kvctrl-tls/tls.key}
        {{- end }}
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {memory: 256Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
  {{- with .Values.tls.existingSecret }}
      volumeMounts:
        - {name: tls, mountPath: /etc/kvctrl-tls, readOnly: true}
  volumes:
    - name: tls
      secret:
        secretName: {{ quote . }}
        defaultMode: 0440
        {{- if not (get $config "tls-ca") }}
        items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
  {{- end }}
