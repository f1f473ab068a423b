{{- $name := include "kvctrl.fullname" . -}}
{{- $selector := include "kvctrl.selectorLabels" . | fromYaml -}}
{{- $preStopDelay := kindIs "invalid" .Values.preStopDelaySeconds | ternary 5 .Values.preStopDelaySeconds -}}
{{- include "kvctrl.checkDistinct" . -}}
{{- include "kvctrl.checkImmutable" . -}}
{{- include "kvctrl.checkCertificate" . -}}
{{- include "kvctrl.checkAccess" . -}}
{{- if and .Values.separateNodes .Values.affinity -}}
  {{- fail "affinity replaces the rule of separateNodes: add a required podAntiAffinity to it, and turn separateNodes off" -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" $name) | nindent 2 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicaCount }}
  # A replica becomes ready only with a quorum, so the pods must start in parallel.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      {{- /* The NetworkPolicy for MP servers admits this label, because nameOverride changes the selector's. */}}
      {{- $replica := dict "kvctrl-replica" "true" }}
      labels: {{- merge (dict) $selector $replica (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        # Replicas read the config file only at startup, so a change must restart the pods.
        checksum/config: {{ include "kvctrl.config" . | sha256sum | quote }}
        {{- with merge (dict) (.Values.podAnnotations | default dict) (.Values.commonAnnotations | default dict) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      # A graceful shutdown starts after the preStop delay and takes at most 29 s.
      terminationGracePeriodSeconds: {{ add $preStopDelay 30 }}
      serviceAccountName: {{ include "kvctrl.serviceAccountName" . | quote }}
      enableServiceLinks: false
      securityContext: {{- include "kvctrl.podSecurityContext" . | nindent 8 }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          {{- if .Values.separateNodes }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- toYaml $selector | nindent 18 }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- toYaml $selector | nindent 20 }}
            - weight: 50
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {{- toYaml $selector | nindent 20 }}
        {{- end }}
      {{- with include "kvctrl.imagePullSecrets" . | fromJsonArray }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- range $field := list "nodeSelector" "priorityClassName" "tolerations" "topologySpreadConstraints" }}
      {{- with get $.Values $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      containers:
        - name: kvctrld
          image: {{ include "kvctrl.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | default "IfNotPresent" }}
          command: [kvctrld]
          args: [serve]
          env: {{- include "kvctrl.env" . | nindent 12 }}
          ports:
            {{- range $portName, $port := include "kvctrl.ports" . | fromJson }}
            - {name: {{ $portName }}, containerPort: {{ $port }}}
            {{- end }}
          resources: {{- toYaml (.Values.resources | default dict) | nindent 12 }}
          {{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
          securityContext: {{- include "kvctrl.override" (list $security (.Values.securityContext | default dict)) | nindent 12 }}
          {{- include "kvctrl.probes" . | nindent 10 }}
          {{- with $preStopDelay }}
          lifecycle:
            preStop:
              exec: {command: [sleep, {{ quote . }}]}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/kvctrl, readOnly: true}
            {{- if .Values.auth.existingSecret }}
            - {name: tokens, mountPath: /etc/kvctrl-tokens, readOnly: true}
            {{- end }}
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/kvctrl-tls, readOnly: true}
            {{- end }}
            {{- if (.Values.backup).enabled }}
            - {name: backup, mountPath: /backup}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-config}
        {{- with .Values.auth.existingSecret }}
        - name: tokens
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with (.Values.backup).existingClaim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates: {{- include "kvctrl.volumeClaimTemplates" . | trim | nindent 4 }}
