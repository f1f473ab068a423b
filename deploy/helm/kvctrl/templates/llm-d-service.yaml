{{- if .Values.llmd.enabled }}
{{- if not .Values.llmd.routerSelector }}
{{- fail "llmd.enabled requires llmd.routerSelector: the labels of the router pods, such as {llm-d-router-gateway: RELEASE-epp}" }}
{{- end }}
{{- if not (get (include "kvctrl.config" . | fromJson) "kv-events-map") }}
{{- fail "llmd.enabled requires podMap, such as {kubernetes: {selector: app=vllm, port: 8000}}" }}
{{- end }}
# The kvctrl leader publishes KV events to every address of this headless Service.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-llm-d" (include "kvctrl.fullname" .))) | nindent 2 }}
spec:
  selector: {{- toYaml .Values.llmd.routerSelector | nindent 4 }}
  clusterIP: None
  # Standby routers are not ready, but need the events to take over with a complete index.
  publishNotReadyAddresses: true
  ports:
    - {name: kv-events, port: {{ .Values.llmd.port | default 5557 }}}
{{- end }}
