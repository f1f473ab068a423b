# For the Prometheus Operator. Each replica is scraped directly, with the job names and the
# kvctrl_cluster label that ../alerts.yml and ../grafana expect. Your Prometheus may select only
# ServiceMonitors with a certain label, such as "release: prometheus".
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: kvctrl, labels: {app: kvctrl}}
spec:
  selector: {matchLabels: {app: kvctrl, each: replica}}
  endpoints:
    - port: rest
      interval: 15s
      scheme: http
      relabelings:
        - {sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_service_name], separator: /, targetLabel: kvctrl_cluster}
        - {targetLabel: job, replacement: kvctrl}
    # Keeps only the metrics that are specific to this port. The others would be duplicates.
    - port: coordinator
      interval: 15s
      scheme: http
      relabelings:
        - {sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_service_name], separator: /, targetLabel: kvctrl_cluster}
        - {targetLabel: job, replacement: kvctrl-coordinator}
      metricRelabelings: [{sourceLabels: [__name__], regex: "(kvctrl_coordinator|kvctrl_http|lmcache_coordinator)_.*", action: keep}]
