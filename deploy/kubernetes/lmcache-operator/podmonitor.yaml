# Scrapes the agents of engine-patch-agent.yaml. It requires the Prometheus Operator. Apply it in the
# namespace of the LMCacheEngine.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: kvctrl-agent}
spec:
  selector:
    matchLabels: {app.kubernetes.io/managed-by: lmcache-operator, app.kubernetes.io/component: cache-engine}
  podMetricsEndpoints:
    - port: agent-metrics
      relabelings:
        - {targetLabel: job, replacement: kvctrl-agent}
        # The same label as on the replicas' metrics: kvctrl's namespace and its headless Service.
        - {sourceLabels: [__meta_kubernetes_namespace], replacement: $1/kvctrl-peers, targetLabel: kvctrl_cluster}
