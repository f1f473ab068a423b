{{- if (.Values.mpServers).enabled }}
# This Service leads each engine to the MP server on its own node, with which it shares GPU memory.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.mp.fullname" .)) | nindent 2 }}
spec:
  selector: {{- include "kvctrl.mp.selectorLabels" . | nindent 4 }}
  internalTrafficPolicy: Local
  ports:
    - {name: engine, port: 5555}
{{- end }}
