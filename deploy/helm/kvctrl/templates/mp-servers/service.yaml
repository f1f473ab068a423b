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
---
# "helm test" finds the addresses of all servers in this headless Service.
apiVersion: v1
kind: Service
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (printf "%s-servers" (include "kvctrl.fullname" .))) | nindent 2 }}
spec:
  selector: {{- include "kvctrl.mp.selectorLabels" . | nindent 4 }}
  clusterIP: None
  publishNotReadyAddresses: true
{{- end }}
