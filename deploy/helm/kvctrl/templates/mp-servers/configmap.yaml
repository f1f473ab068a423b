{{- if (.Values.mpServers).enabled }}
{{- $mp := include "kvctrl.mp.values" . | fromJson }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "kvctrl.metadata" (dict "root" . "name" (include "kvctrl.mp.fullname" .)) | nindent 2 }}
data:
  # The value of vLLM's --kv-transfer-config.
  kv-transfer-config: |-
    {
      "kv_connector": "LMCacheMPConnector",
      "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
      "kv_role": "kv_both",
      {{- if $mp.recomputeFailedLoads }}
      "kv_load_failure_policy": "recompute",
      {{- end }}
      "kv_connector_extra_config": {
        "lmcache.mp.host": "tcp://{{ include "kvctrl.mp.fullname" . }}.{{ .Release.Namespace }}.svc",
        "lmcache.mp.port": 5555,
        "lmcache.mp.isolated_ipc": {{ $mp.isolatedIPC }}
      }
    }
  {{- if $mp.drain.enabled }}
  drain-hook.py: | {{- include "kvctrl.file" (list . "files/drain-hook.py") | nindent 4 }}
  {{- end }}
{{- end }}
