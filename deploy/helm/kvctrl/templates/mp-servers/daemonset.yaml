{{- if (.Values.mpServers).enabled }}
{{- include "kvctrl.mp.check" . }}
{{- $mp := include "kvctrl.mp.values" . | fromJson }}
{{- $name := include "kvctrl.mp.fullname" . }}
{{- $selector := include "kvctrl.mp.selectorLabels" . | fromYaml }}
{{- /* If OpenShift assigns the user, no container may run as root, so the administrator must prepare the directory. */}}
{{- $preparesDisk := and $mp.disk.enabled (hasKey $mp.podSecurityContext "runAsUser") }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  minReadySeconds: {{ int $mp.minReadySeconds }}
  {{- with $mp.updateStrategy }}
  updateStrategy: {{ toJson . }}
  {{- end }}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (dict) $selector ($mp.podLabels | default dict) (.Values.commonLabels | default dict) | toYaml | nindent 8 }}
      {{- $annotations := dict "kubectl.kubernetes.io/default-container" "lmcache" }}
      annotations: {{- merge (dict) ($mp.podAnnotations | default dict) (.Values.commonAnnotations | default dict) $annotations | toYaml | nindent 8 }}
    spec:
      # After any drain, the server needs up to 30 s to stop. The agent then delivers its last events.
      terminationGracePeriodSeconds: {{ $mp.drain.enabled | ternary $mp.drain.timeoutSeconds 0 | add 60 }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml $mp.podSecurityContext | nindent 8 }}
      {{- with include "kvctrl.imagePullSecrets" . | fromJsonArray }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- range $field := list "affinity" "nodeSelector" "priorityClassName" "runtimeClassName" "serviceAccountName" "tolerations" }}
      {{- with get $mp $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      initContainers:
        {{- if $preparesDisk }}
        - {{ include "kvctrl.mp.chown" . | indent 10 | trim }}
        {{- end }}
        - {{ include "kvctrl.mp.agent" . | indent 10 | trim }}
      containers:
        - {{ include "kvctrl.mp.server" . | indent 10 | trim }}
      volumes:
        - {name: agent, emptyDir: {}}
        {{- /* The pods mount only single keys of the Secrets, so that they cannot act as replicas. */}}
        {{- with .Values.auth.existingSecret }}
        - name: keys
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ quote . }}, items: [{key: api-key, path: api-key}]}
              {{- with $mp.engineKeySecret }}
              - secret: {name: {{ quote . }}, items: [{key: engine-key, path: engine-key}]}
              {{- end }}
        {{- end }}
        {{- with .Values.tls.existingSecret }}
        - name: ca
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- if $mp.disk.enabled }}
        - name: disk
          hostPath: {path: {{ quote $mp.disk.hostPath }}, type: {{ $preparesDisk | ternary "DirectoryOrCreate" "Directory" }}}
        {{- end }}
        {{- if not $mp.isolatedIPC }}
        - name: shm
          hostPath: {path: /dev/shm, type: Directory}
        {{- end }}
        {{- if $mp.drain.enabled }}
        - name: drain-hook
          configMap: {name: {{ $name }}, items: [{key: drain-hook.py, path: drain-hook.py}]}
        {{- end }}
        {{- with $mp.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
