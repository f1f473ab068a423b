# Prometheus configuration for the replicas of docker-compose.yml. For another cluster, change the targets.
#
# Scrape every replica directly. Through the proxy, each scrape would reach a different replica.
# "kvctrld coordinator" serves all metrics on port 9300: use that port in the first job, and delete
# the second job.
#
# To monitor several clusters, add an entry with its own kvctrl_cluster label to static_configs in
# each job. The alerts and the Grafana dashboard use this label to keep clusters apart.
global: {scrape_interval: 5s, evaluation_interval: 15s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: kvctrl
    static_configs:
      - {targets: ["kv-1:9000", "kv-2:9000", "kv-3:9000"], labels: {kvctrl_cluster: default}}
  # Keeps only the metrics that are specific to port 9300. The others would duplicate the first job's.
  - job_name: kvctrl-coordinator
    static_configs:
      - {targets: ["kv-1:9300", "kv-2:9300", "kv-3:9300"], labels: {kvctrl_cluster: default}}
    metric_relabel_configs:
      - {source_labels: [__name__], regex: "(kvctrl_coordinator|kvctrl_http|lmcache_coordinator)_.*", action: keep}
  # The agents on the GPU nodes, at their --metrics-listen address, such as "gpu-1:9310".
  - job_name: kvctrl-agent
    static_configs:
      - {targets: [], labels: {kvctrl_cluster: default}}
