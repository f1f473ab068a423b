# Unit tests for alerts.yml. To run them: promtool test rules alerts_test.yml
#
# Each check lists exactly the alerts that fire at that time. The scrape interval is one minute.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster under load, with an election, a restart and occasional operations
    interval: 1m
    input_series:
      - &up {series: 'up{job="kvctrl", instance="a"}', values: 1x300}
      - &leader {series: 'kvctrl_raft_has_leader{instance="a"}', values: 1x300}
      - {series: 'kvctrl_raft_has_leader{instance="b"}', values: 1x60 0x1 1x240}
      - {series: 'kvctrl_raft_leading{instance="a"}', values: 1x60 0x240}
      - {series: 'kvctrl_raft_leading{instance="b"}', values: 0x59 1x240}
      - {series: 'kvctrl_raft_term{instance="a"}', values: 4x60 7x240}
      - {series: 'kvctrl_start_time_seconds{instance="a"}', values: 0x60 3600x240}
      - {series: 'kvctrl_raft_replicas{instance="a"}', values: 3x300}
      - {series: 'kvctrl_raft_voters{instance="a"}', values: 3x300}
      - {series: 'kvctrl_memory_used_bytes{instance="a"}', values: 1e9x60 3.9e9x2 1e9x238}
      - {series: 'kvctrl_memory_limit_bytes{instance="a"}', values: 4e9x300}
      - {series: 'kvctrl_raft_replicas_unreachable{instance="a"}', values: 0x60 1x1 0x240}
      - {series: 'kvctrl_raft_replica_reachable{instance="a", node="b"}', values: 1x300}
      - {series: 'kvctrl_raft_replica_lag_entries{instance="a", node="b"}', values: 500x60 25000x1 500x240}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="0.1"}', values: 0+60000x300}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="+Inf"}', values: 0+60000x300}
      - {series: 'kvctrl_certificate_end_seconds{instance="a", port="rest"}', values: 9e6x300}
      - {series: 'kvctrl_certificate_end_seconds{instance="a", port="peer"}', values: 0x300}
      - {series: 'kvctrl_registry_instances{instance="a"}', values: 8x300}
      - {series: 'kvctrl_ingest_expired_workers_total{instance="a"}', values: 0x100 2x200}
      - {series: 'kvctrl_coordinator_servers_vanished{instance="a"}', values: 0x300}
      - {series: 'kvctrl_disk_free_bytes{instance="a"}', values: 50e9-10e6x300}
      - {series: 'kvctrl_disk_min_free_bytes{instance="a"}', values: 134217728x300}
      - {series: 'kvctrl_raft_snapshot_failures_total{instance="a"}', values: 0x300}
      - {series: 'kvctrl_backup_interval_seconds{instance="a"}', values: 3600x300}
      - {series: 'kvctrl_backup_age_seconds{instance="a"}', values: 0+60x60 0+60x60 0+60x60 0+60x60 0+60x60}
      - {series: 'kvctrl_backup_interval_seconds{instance="b"}', values: 0x300}
      - {series: 'kvctrl_backup_age_seconds{instance="b"}', values: 0x300}
      - {series: 'lmcache_coordinator_ingest_event_batches_missing_total{instance="a"}', values: 5x300}
      - {series: 'lmcache_coordinator_ingest_events_dropped_by_servers_total{instance="a"}', values: 5x300}
      - {series: 'kvctrl_coordinator_incomplete_holders{instance="a", tier="l2", repaired_by="listing"}', values: 0x60 1x20 0x220}
      - {series: 'kvctrl_coordinator_prefix_store_degraded{instance="a", condition="disk_slow"}', values: 0x60 1x5 0x235}
      - {series: 'kvctrl_clock_offset_seconds{instance="a"}', values: 0.3x60 -5 0.3x239}
      - {series: 'kvctrl_disk_slow{instance="a"}', values: 0x60 1 0x239}
      - {series: 'kvctrl_state_uncertain{instance="a"}', values: 0x300}
      - {series: 'kvctrl_state_divergences_total{instance="a"}', values: 0x300}
      - {series: 'kvctrl_coordinator_limit_usage{instance="a", limit="leased_chunks"}', values: 70x300}
      - {series: 'kvctrl_coordinator_limit_max{instance="a", limit="leased_chunks"}', values: 100x300}
      - {series: 'kvctrl_limit_usage{instance="a", limit="workers"}', values: 70x300}
      - {series: 'kvctrl_limit_max{instance="a", limit="workers"}', values: 100x300}
      - {series: 'kvctrl_coordinator_incomplete_holders{instance="a", tier="l1", repaired_by="turnover"}', values: 0x10 1x290}
      - {series: 'kvctrl_coordinator_server_problems{instance="a", code="http_port_unreachable"}', values: 0x60 1x2 0x238}
      - {series: 'kvctrl_coordinator_server_problems{instance="a", code="no_events"}', values: 0x300}
      - {series: 'kvctrl_coordinator_storage_problems{instance="a", code="l2_stores_failing"}', values: 0x60 1x2 0x238}
      - {series: 'kvctrl_coordinator_storage_problems{instance="a", code="storage_settings_differ"}', values: 0x60 1x10 0x230}
      - {series: 'kvctrl_coordinator_pool_used_bytes{instance="a", pool="mp-1/fs"}', values: 101x60 200x10 95x230}
      - {series: 'kvctrl_coordinator_pool_limit_bytes{instance="a", pool="mp-1/fs"}', values: 100x300}
      - {series: 'kvctrl_routing_problems{instance="a", code="pod_list_failed"}', values: 0x60 1x2 0x238}
      - {series: 'kvctrl_routing_problems{instance="a", code="server_without_pods"}', values: 0x60 1x10 0x230}
      - {series: 'kvctrl_routing_problems{instance="a", code="engine_events_unreadable"}', values: 0x60 1x10 0x230}
      - {series: 'kvctrl_routing_problems{instance="a", code="no_router"}', values: 0x60 1x2 0x238}
      - {series: 'kvctrl_ingest_queue_bytes{instance="a"}', values: 0x60 2e6x2 1e5x240}
      - {series: 'kvctrl_ingest_queue_max_bytes{instance="a"}', values: 2097152x300}
      - {series: 'kvctrl_ingest_waiting_seconds{instance="a"}', values: 0x60 1.5x240}
      - {series: 'kvctrl_ingest_heard_late_total{instance="a"}', values: 0x60 5x240}
      - {series: 'kvctrl_ingest_lost_operations_total{instance="a"}', values: 0x300}
      - {series: 'kvctrl_registry_lossy_streams{instance="a"}', values: 0x60 2x3 0x240}
      - {series: 'kvctrl_registry_sync_workers{instance="a", state="unrepaired"}', values: 0x60 1x3 0x240}
      - {series: 'kvctrl_registry_syncs_ended_total{instance="a", outcome="failed"}', values: 50x60 50x240}
      - {series: 'kvctrl_ingest_syncs_not_started_total{instance="a"}', values: 0x60 1x240}
      - {series: 'kvctrl_registry_sequence_gaps_total{instance="a"}', values: 5000x60 5003x240}
      - {series: 'kvctrl_registry_workers{instance="a", liveness="suspect"}', values: 0x60 1x1 0x240}
      - {series: 'kvctrl_ingest_bad_frames_total{instance="a", reason="utf8"}', values: 0x60 1x240}
      - {series: 'kvctrl_registry_open_events{instance="a"}', values: 0x60 1x10 0x1 3x10 0x240}
      - {series: 'kvctrl_problems{instance="a", code="silent", severity="problem"}', values: 0x60 1x2 0x238}
      - {series: 'kvctrl_problems{instance="a", code="drained", severity="notice"}', values: 1x300}
      - &vanishedInfo {series: 'kvctrl_problem_alert_info{instance="a", code="vanished", alertname="KvctrlMPServerVanished"}', values: 1x300}
      - {series: 'kvctrl_http_panics_total{instance="a"}', values: 0x300}
      - {series: 'kvctrl_task_panics_total{instance="a"}', values: 0x300}
      - {series: 'kvctrl_commands_total{instance="a", command="pin", outcome="done"}', values: 0+1x300}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="vllm-a", result="hit"}', values: 0+50x300}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="vllm-a", result="timeout"}', values: 0+1x300}
      - {series: 'kvctrl_http_connections{instance="a"}', values: 900x300}
      - {series: 'kvctrl_http_connections_max{instance="a"}', values: 8192x300}
    promql_expr_test:
      - {eval_time: 30m, expr: &firing 'group by (alertname) (ALERTS{alertstate="firing"})'}
      - {eval_time: 62m, expr: *firing}
      - {eval_time: 70m, expr: *firing}
      - {eval_time: 90m, expr: *firing}
      - {eval_time: 3h, expr: *firing}
      - {eval_time: 5h, expr: *firing}

  - name: all replicas are down
    interval: 1m
    input_series:
      - {series: 'up{job="kvctrl", instance="a"}', values: 1x10 0x20}
      - {series: 'up{job="kvctrl", instance="b"}', values: 1x10 0x20}
      - {series: 'kvctrl_raft_has_leader{instance="a"}', values: 1x10 stale}
      - {series: 'kvctrl_raft_has_leader{instance="b"}', values: 1x10 stale}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - eval_time: 14m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlNoLeader"}', value: 1}, {labels: '{alertname="KvctrlReplicaDown"}', value: 1}]

  - name: Prometheus has no kvctrl targets
    interval: 1m
    promql_expr_test:
      - {eval_time: 5m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlNoLeader"}', value: 1}]}

  - name: two labeled clusters are evaluated separately, and one of them goes down
    interval: 1m
    input_series:
      - {series: 'up{job="kvctrl", kvctrl_cluster="prod", instance="a"}', values: 1x150}
      - {series: 'kvctrl_raft_has_leader{kvctrl_cluster="prod", instance="a"}', values: 1x150}
      - {series: 'kvctrl_raft_leading{kvctrl_cluster="prod", instance="a"}', values: 1x150}
      - {series: 'kvctrl_raft_term{kvctrl_cluster="prod", instance="a"}', values: 4x150}
      - {series: 'up{job="kvctrl", kvctrl_cluster="test", instance="b"}', values: _x70 1x30 0x50}
      - {series: 'kvctrl_raft_has_leader{kvctrl_cluster="test", instance="b"}', values: _x70 1x30 stale}
      - {series: 'kvctrl_raft_leading{kvctrl_cluster="test", instance="b"}', values: _x70 1x30 stale}
      - {series: 'kvctrl_raft_term{kvctrl_cluster="test", instance="b"}', values: _x70 90x30 stale}
    promql_expr_test:
      - {eval_time: 90m, expr: *firing}
      - eval_time: 110m
        expr: group by (alertname, kvctrl_cluster) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KvctrlNoLeader", kvctrl_cluster="test"}', value: 1}
          - {labels: '{alertname="KvctrlReplicaDown", kvctrl_cluster="test"}', value: 1}

  - name: a majority is down, and one replica is up
    interval: 1m
    input_series:
      - *up
      - {series: 'kvctrl_raft_has_leader{instance="a"}', values: 1x10 0x20}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - {eval_time: 13m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlNoLeader"}', value: 1}]}

  - name: a replica is crash looping, but is up at every scrape
    interval: 1m
    input_series:
      - *leader
      - *up
      - {series: 'kvctrl_start_time_seconds{instance="a"}', values: 0x30 1800+60x30}
    promql_expr_test:
      - {eval_time: 30m, expr: *firing}
      - {eval_time: 36m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlReplicaRestarts"}', value: 1}]}

  - name: replica c is replaced by d, which starts empty and then installs a snapshot with large counters
    interval: 1m
    input_series:
      - *leader
      - {series: 'up{job="kvctrl", instance="c"}', values: 1x30 stale}
      - {series: 'up{job="kvctrl", instance="d"}', values: _x30 1x300}
      - {series: 'kvctrl_raft_has_leader{instance="d"}', values: _x30 0x2 1x300}
      - {series: 'kvctrl_raft_term{instance="a"}', values: 57x330}
      - {series: 'kvctrl_raft_term{instance="d"}', values: _x30 0x2 57x300}
      - {series: 'kvctrl_start_time_seconds{instance="d"}', values: _x30 1810x300}
      - {series: 'kvctrl_raft_replicas{instance="a"}', values: 3x330}
      - {series: 'kvctrl_raft_replicas{instance="d"}', values: _x30 0x2 3x300}
      - {series: 'kvctrl_raft_replica_reachable{instance="a", node="d"}', values: _x32 1x300}
      - {series: 'kvctrl_raft_replica_lag_entries{instance="a", node="d"}', values: _x32 90000x1 0x300}
      - {series: 'kvctrl_registry_sequence_gaps_total{instance="a"}', values: 5000x330}
      - {series: 'kvctrl_registry_sequence_gaps_total{instance="d"}', values: _x30 0x2 5000x300}
      - {series: 'kvctrl_registry_syncs_ended_total{instance="a", outcome="failed"}', values: 50x330}
      - {series: 'kvctrl_registry_syncs_ended_total{instance="d", outcome="failed"}', values: _x30 0x2 50x300}
      - {series: 'kvctrl_registry_open_events{instance="a"}', values: 0x330}
      - {series: 'kvctrl_registry_open_events{instance="d"}', values: _x30 0x330}
    promql_expr_test:
      - {eval_time: 32m, expr: *firing}
      - {eval_time: 35m, expr: *firing}
      - {eval_time: 45m, expr: *firing}
      - {eval_time: 63m, expr: *firing}
      - {eval_time: 91m, expr: *firing} # d's first samples are about to leave the one-hour window
      - {eval_time: 95m, expr: *firing}
      - {eval_time: 2h, expr: *firing}
      - {eval_time: 4h, expr: *firing}

  - name: a replica returns with an old term, and later all replicas restart and replay their logs
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_term{instance="a"}', values: 57x120 0x2 58x180}
      - {series: 'kvctrl_raft_term{instance="b"}', values: _x30 12x1 57x89 0x2 58x180}
      - {series: 'kvctrl_registry_sequence_gaps_total{instance="a"}', values: 5000x120 0x2 5000x180}
    promql_expr_test:
      - {eval_time: 31m, expr: *firing}
      - {eval_time: 91m, expr: *firing}
      - {eval_time: 123m, expr: *firing}
      - {eval_time: 151m, expr: *firing}
      - {eval_time: 182m, expr: *firing}
      - eval_time: 182m # the dashboard panel "Elections (1h)", with an empty cluster variable
        expr: clamp_min(max(kvctrl_raft_term{kvctrl_cluster=""}) - (max(max_over_time(kvctrl_raft_term{kvctrl_cluster=""}[10m] offset 1h)) or max(min_over_time(kvctrl_raft_term{kvctrl_cluster=""}[1h]))), 0)
        exp_samples: [{labels: '{}', value: 1}]

  - name: continuous elections and event gaps
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_term{instance="a"}', values: 4x90 5+1x60}
      - {series: 'kvctrl_registry_sequence_gaps_total{instance="a"}', values: 5000x90 5001+1x60}
    promql_expr_test:
      - {eval_time: 90m, expr: *firing}
      - eval_time: 110m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlElections"}', value: 1}, {labels: '{alertname="KvctrlEventsLostOnTheWay"}', value: 1}]

  - name: an operation spans a replica restart and finishes, and a later operation hangs
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_registry_open_events{instance="a"}', values: 0x10 _x5 1x5 0x20 1x60}
    promql_expr_test:
      - {eval_time: 16m, expr: *firing}
      - {eval_time: 20m, expr: *firing}
      - {eval_time: 45m, expr: *firing}
      - {eval_time: 65m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlCommandsStuck"}', value: 1}]}

  - name: a disk fills up
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_disk_free_bytes{instance="a"}', values: 2e9-50e6x30}
      - {series: 'kvctrl_disk_min_free_bytes{instance="a"}', values: 134217728x30}
      - {series: 'kvctrl_raft_snapshot_failures_total{instance="a"}', values: 0x25 1x5}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - {eval_time: 20m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlDiskFills"}', value: 1}]}
      - eval_time: 28m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlDiskFills"}', value: 1}, {labels: '{alertname="KvctrlSnapshotFails"}', value: 1}]

  - name: a prefix store reaches its disk budget
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_coordinator_prefix_store_degraded{instance="a",condition="budget_reached"}', values: 0x10 1x20}
    promql_expr_test:
      - {eval_time: 15m, expr: *firing}
      - {eval_time: 25m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlPrefixStoreDegraded"}', value: 1}]}

  - name: scheduled backups fail
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_backup_interval_seconds{instance="a"}', values: 3600x200}
      - {series: 'kvctrl_backup_age_seconds{instance="a"}', values: 0+60x200}
    promql_expr_test:
      - {eval_time: 90m, expr: *firing}
      - {eval_time: 130m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlBackupOld"}', value: 1}]}

  - name: replica b is partitioned from the leader
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_has_leader{instance="b"}', values: 1x10 0x20}
      - {series: 'kvctrl_raft_replicas_unreachable{instance="a"}', values: 0x10 1x20}
      - {series: 'kvctrl_raft_replica_reachable{instance="a", node="b"}', values: 1x10 0x20}
      - {series: 'kvctrl_raft_replica_lag_entries{instance="a", node="b"}', values: 0x10 30000+30000x20}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlReplicaWithoutLeader"}', value: 1}, {labels: '{alertname="KvctrlMemberMissing"}', value: 1}]

  - name: two single-replica clusters are scraped without a kvctrl_cluster label
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_leading{instance="a"}', values: 1x30}
      - {series: 'kvctrl_raft_leading{instance="b"}', values: 0x10 1x20}
      - {series: 'kvctrl_raft_voters{instance="a"}', values: 1x30}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlTwoLeaders"}', value: 1}, {labels: '{alertname="KvctrlTooFewReplicas"}', value: 1}]

  - name: a slow disk, a slow replica, and a certificate that expires in six days
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_replica_reachable{instance="a", node="b"}', values: 1x30}
      - {series: 'kvctrl_raft_replica_lag_entries{instance="a", node="b"}', values: 30000x30}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="0.25"}', values: 0+90x30}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="1"}', values: 0+100x30}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="+Inf"}', values: 0+100x30}
      - {series: 'kvctrl_problems{instance="a", code="certificate_expires", severity="problem"}', values: 0x17 1x12}
    promql_expr_test:
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlReplicaBehind"}', value: 1}, {labels: '{alertname="KvctrlCommitSlow"}', value: 1}, {labels: '{alertname="KvctrlCertificateExpires"}', value: 1}]

  - name: a short-lived certificate alerts only once its replica reports it
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_certificate_end_seconds{instance="a", port="peer"}', values: 9000x30}
      - {series: 'kvctrl_problems{instance="a", code="certificate_expires", severity="problem"}', values: 0x10 1x20}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing, exp_samples: []}
      - eval_time: 12m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlCertificateExpires"}', value: 1}]

  - name: a replica diverges, and is repaired
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_state_uncertain{instance="a"}', values: 0x30}
      - {series: 'kvctrl_state_divergences_total{instance="a"}', values: 0x10 1x20}
    promql_expr_test:
      - eval_time: 7m
        expr: *firing
        exp_samples: []
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlStateDiverged"}', value: 1}]

  - name: a clock that is an hour behind, and a disk that stays slow
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_clock_offset_seconds{instance="a"}', values: 0.3x10 -3600x20}
      - {series: 'kvctrl_disk_slow{instance="a"}', values: 0x5 1 0x5 1x20}
    promql_expr_test:
      - eval_time: 7m
        expr: *firing
        exp_samples: []
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlClockSkew"}', value: 1}, {labels: '{alertname="KvctrlDiskSlow"}', value: 1}]

  - name: worker events queue up and are then dropped
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_ingest_queue_bytes{instance="a"}', values: 2e6x60}
      - {series: 'kvctrl_ingest_queue_max_bytes{instance="a"}', values: 2097152x60}
      - {series: 'kvctrl_ingest_waiting_seconds{instance="a"}', values: 0+60x60}
      - {series: 'kvctrl_ingest_heard_late_total{instance="a"}', values: 0+60x60}
      - {series: 'kvctrl_ingest_lost_operations_total{instance="a"}', values: 0x35 100x25}
      - {series: 'kvctrl_ingest_bad_frames_total{instance="a", reason="utf8"}', values: 0x35 0+5x25}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlQueueFills"}', value: 1}, {labels: '{alertname="KvctrlEventsWait"}', value: 1}, {labels: '{alertname="KvctrlHeardLate"}', value: 1}]
      - eval_time: 40m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="KvctrlQueueFills"}', value: 1}
          - {labels: '{alertname="KvctrlEventsWait"}', value: 1}
          - {labels: '{alertname="KvctrlHeardLate"}', value: 1}
          - {labels: '{alertname="KvctrlOperationsLost"}', value: 1}
          - {labels: '{alertname="KvctrlBadFrames"}', value: 1}

  - name: workers are unresponsive or cannot be repaired
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_start_time_seconds{instance="a"}', values: -7200x120}
      - {series: 'kvctrl_registry_lossy_streams{instance="a"}', values: 2x120}
      - {series: 'kvctrl_registry_sync_workers{instance="a", state="wanted"}', values: 1x120}
      - {series: 'kvctrl_registry_sync_workers{instance="a", state="unrepaired"}', values: 1x120}
      - {series: 'kvctrl_registry_workers{instance="a", liveness="suspect"}', values: 1x120}
      - {series: 'kvctrl_registry_syncs_ended_total{instance="a", outcome="failed"}', values: 0x60 1+1x60}
      - {series: 'kvctrl_ingest_syncs_not_started_total{instance="a"}', values: 0x60 1+1x60}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing}
      - eval_time: 60m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlStreamsLossy"}', value: 1}, {labels: '{alertname="KvctrlWorkersUnrepaired"}', value: 1}, {labels: '{alertname="KvctrlWorkersSuspect"}', value: 1}]
      - eval_time: 80m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="KvctrlStreamsLossy"}', value: 1}
          - {labels: '{alertname="KvctrlWorkersUnrepaired"}', value: 1}
          - {labels: '{alertname="KvctrlWorkersSuspect"}', value: 1}
          - {labels: '{alertname="KvctrlSyncsFail"}', value: 1}
          - {labels: '{alertname="KvctrlSyncsNotStarted"}', value: 1}

  - name: a failover leaves a disk lossy and interrupts a command, and a caller makes mistakes
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_registry_lossy_streams{instance="a"}', values: 0x9 2 1x60}
      - {series: 'kvctrl_registry_sync_workers{instance="a", state="wanted"}', values: 0x9 1 0x60}
      - {series: 'kvctrl_commands_total{instance="a", command="pin", outcome="interrupted"}', values: 0x9 1x60}
      - {series: 'kvctrl_commands_total{instance="a", command="pin", outcome="refused"}', values: 0+1x70}
    promql_expr_test:
      - {eval_time: 12m, expr: *firing}
      - {eval_time: 60m, expr: *firing}

  - name: an engine dies, fails a command, and expires
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_registry_workers{instance="a", liveness="suspect"}', values: 0x9 1x2 0x30}
      - {series: 'kvctrl_commands_total{instance="a", command="move", outcome="failed"}', values: 0x9 1x30}
    promql_expr_test:
      - eval_time: 12m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlWorkersSuspect"}', value: 1}, {labels: '{alertname="KvctrlCommandsFail"}', value: 1}]
      - {eval_time: 30m, expr: *firing}

  - name: one engine's reads fail for an hour, a quiet one loses a peer, and a third is refused by another model
    interval: 1m
    input_series:
      - *leader
      - {series: 'vllm:kvctrl_peer_reads_total{instance="firewalled", result="hit"}', values: 0+1x100}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="firewalled", result="failed"}', values: 0+1x60 60x40}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="firewalled", result="timeout"}', values: 0+1x60 60x40}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="quiet", result="hit"}', values: 0x100}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="quiet", result="failed"}', values: 0x9 8x90}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="other-model", result="hit"}', values: 0x100}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="other-model", result="failed"}', values: 0x100}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="other-model", result="refused"}', values: 0+2x100}
      - {series: 'vllm:kvctrl_peer_reads_total{instance="other-model", result="miss"}', values: 0+2x100}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlPeerReadsFail"}', value: 1}]
      - eval_time: 25m
        expr: 'group by (instance) (max_over_time(ALERTS{alertstate="firing"}[25m]))'
        exp_samples: [{labels: '{instance="firewalled"}', value: 1}]
      - {eval_time: 70m, expr: *firing}

  - name: a background task panics
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_task_panics_total{job="kvctrl", instance="a"}', values: 0x10 1x20}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - {eval_time: 12m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlPanics"}', value: 1}]}

  - name: a rollout expires workers, later six engines crash, and an operator forgets them
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_registry_instances{instance="a"}', values: 8x19 4x3 8x75 2x30}
      - {series: 'kvctrl_ingest_expired_workers_total{instance="a"}', values: 0x19 4x79 10x30}
      - {series: 'kvctrl_problems{instance="a", code="worker_expired", severity="notice"}', values: 0x19 4x59 0x19 6x19 0x10}
    promql_expr_test:
      - {eval_time: 75m, expr: *firing}
      - {eval_time: 105m, expr: *firing}
      - eval_time: 115m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlWorkersExpired"}', value: 1}]
      - {eval_time: 125m, expr: *firing}

  - name: events of MP servers are lost, reconciliation repairs L2, and a restart repairs L1
    interval: 1m
    input_series:
      - *leader
      - {series: 'lmcache_coordinator_ingest_event_batches_missing_total{instance="a"}', values: 5x60 8x240}
      - {series: 'lmcache_coordinator_ingest_event_batches_missing_total{instance="b"}', values: _x50 0 5x9 8x240}
      - {series: 'lmcache_coordinator_ingest_events_dropped_by_servers_total{instance="a"}', values: 7x300}
      - {series: 'kvctrl_coordinator_incomplete_holders{instance="a", tier="l1", repaired_by="turnover"}', values: 0x60 1x240}
      - {series: 'kvctrl_coordinator_incomplete_holders{instance="a", tier="l2", repaired_by="listing"}', values: 0x60 1x230 0x10}
      - {series: 'kvctrl_coordinator_incomplete_holders{instance="a", tier="l2", repaired_by="nothing"}', values: 1x300}
    promql_expr_test:
      - {eval_time: 60m, expr: *firing}
      - eval_time: 70m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlCacheEventsLost"}', value: 1}]
      - {eval_time: 2h, expr: *firing}
      - eval_time: 280m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlCacheIncomplete"}', value: 1}]
      - {eval_time: 295m, expr: *firing}

  - name: one MP server crashes and is restarted, and later six stay down
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_coordinator_servers_vanished{instance="a"}', values: 0x4 1x2 0x6 6x9 0x5}
    promql_expr_test:
      - {eval_time: 7m, expr: *firing}
      - {eval_time: 12m, expr: *firing}
      - eval_time: 22m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlMPServerVanished"}', value: 1}]
      - {eval_time: 27m, expr: *firing}

  - name: MP servers with a closed HTTP port and a wrong hash algorithm
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_coordinator_server_problems{instance="a", code="http_port_unreachable"}', values: 0x10 2x20}
      - {series: 'kvctrl_coordinator_server_problems{instance="a", code="api_key_rejected"}', values: 0x30}
      - {series: 'kvctrl_coordinator_server_problems{instance="a", code="hash_mismatch"}', values: 0x10 1x20}
      - {series: 'kvctrl_coordinator_server_problems{instance="a", code="server_unhealthy"}', values: 0x10 1x20}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing}
      - eval_time: 25m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlMPServerUnreachable"}', value: 1}, {labels: '{alertname="KvctrlMPServerMisconfigured"}', value: 1}, {labels: '{alertname="KvctrlMPServerUnhealthy"}', value: 1}]

  - name: limits fill up
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_coordinator_limit_usage{instance="a", limit="leased_chunks"}', values: 79x10 80x30}
      - {series: 'kvctrl_coordinator_limit_max{instance="a", limit="leased_chunks"}', values: 100x40}
      - {series: 'kvctrl_limit_usage{instance="a", limit="workers"}', values: 10x25 99x15}
      - {series: 'kvctrl_limit_max{instance="a", limit="workers"}', values: 100x40}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlLimitNearlyReached"}', value: 1}]
      - eval_time: 35m
        expr: count(ALERTS{alertname="KvctrlLimitNearlyReached", alertstate="firing"})
        exp_samples: [{labels: '{}', value: 2}]

  - name: storage fills up
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_coordinator_storage_problems{instance="a", code="l2_stores_failing"}', values: 0x10 1x40}
      - {series: 'kvctrl_coordinator_storage_problems{instance="a", code="pool_over_limit"}', values: 0x10 1x40}
      - {series: 'kvctrl_coordinator_storage_problems{instance="a", code="pool_over_capacity"}', values: 0x10 2x40}
      - {series: 'kvctrl_coordinator_storage_problems{instance="a", code="storage_settings_differ"}', values: 0x10 1x40}
      - {series: 'kvctrl_coordinator_pool_used_bytes{instance="a", pool="mp-1/fs"}', values: 101x10 130x40}
      - {series: 'kvctrl_coordinator_pool_limit_bytes{instance="a", pool="mp-1/fs"}', values: 100x50}
      - {series: 'kvctrl_coordinator_pool_used_bytes{instance="a", pool="shared/s3"}', values: 900x50}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlL2StoresFail"}', value: 1}, {labels: '{alertname="KvctrlEvictionStalled"}', value: 1}]
      - eval_time: 45m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="KvctrlL2StoresFail"}', value: 1}
          - {labels: '{alertname="KvctrlEvictionStalled"}', value: 1}
          - {labels: '{alertname="KvctrlPoolOverLimit"}', value: 1}
          - {labels: '{alertname="KvctrlPoolOverCapacity"}', value: 1}
          - {labels: '{alertname="KvctrlStorageMisconfigured"}', value: 1}

  - name: the routing path breaks
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_routing_problems{instance="a", code="pod_list_failed"}', values: 0x10 1x30}
      - {series: 'kvctrl_routing_problems{instance="a", code="router_unreachable"}', values: 0x40}
      - {series: 'kvctrl_routing_problems{instance="a", code="no_router"}', values: 0x10 1x30}
      - {series: 'kvctrl_routing_problems{instance="a", code="server_without_pods"}', values: 0x10 3x30}
      - {series: 'kvctrl_routing_problems{instance="a", code="engine_events_unreadable"}', values: 0x10 1x30}
    promql_expr_test:
      - {eval_time: 14m, expr: *firing}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="KvctrlRoutingConfigStale"}', value: 1}
          - {labels: '{alertname="KvctrlRouterDisconnected"}', value: 1}
          - {labels: '{alertname="KvctrlCacheNotRoutable"}', value: 1}
          - {labels: '{alertname="KvctrlEngineEventsUnreadable"}', value: 1}

  - name: events precede the first scrape of a new pod
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_start_time_seconds{instance="new"}', values: _x5 270x70}
      - {series: 'kvctrl_state_divergences_total{instance="new"}', values: _x5 1x70}
      - {series: 'kvctrl_raft_snapshot_failures_total{instance="new"}', values: _x5 1x70}
      - {series: 'kvctrl_ingest_lost_operations_total{instance="new"}', values: _x5 1x70}
      - {series: 'kvctrl_http_panics_total{instance="new:9300"}', values: _x5 1x70}
    promql_expr_test:
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="KvctrlStateDiverged"}', value: 1}
          - {labels: '{alertname="KvctrlSnapshotFails"}', value: 1}
          - {labels: '{alertname="KvctrlOperationsLost"}', value: 1}
          - {labels: '{alertname="KvctrlPanics"}', value: 1}
      - {eval_time: 70m, expr: *firing}

  - name: a replica restarts and diverges again, so its counter seems unchanged
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_start_time_seconds{instance="a"}', values: -9000x5 330x5}
      - {series: 'kvctrl_state_divergences_total{instance="a"}', values: 1x10}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing}
      - {eval_time: 8m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlStateDiverged"}', value: 1}]}

  - name: events are lost soon after Prometheus has started
    interval: 1m
    input_series:
      - *leader
      - {series: 'lmcache_coordinator_ingest_event_batches_missing_total{instance="a"}', values: 70x5 71x5}
      - {series: 'lmcache_coordinator_ingest_event_batches_missing_total{instance="new"}', values: 0 70x4 71x5}
    promql_expr_test:
      - {eval_time: 5m, expr: *firing}
      - {eval_time: 8m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlCacheEventsLost"}', value: 1}]}

  - name: the leader has one burst of slow commits, and a former leader has slow ones left
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_leading{instance="a"}', values: 1x20}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="0.25"}', values: 0x20}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="1"}', values: 0x3 50 100 150x15}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="a", le="+Inf"}', values: 0x3 50 100 150x15}
      - {series: 'kvctrl_raft_leading{instance="b"}', values: 0x20}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="b", le="0.25"}', values: 0x20}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="b", le="1"}', values: 0+1x20}
      - {series: 'kvctrl_raft_commit_seconds_bucket{instance="b", le="+Inf"}', values: 0+1x20}
    promql_expr_test:
      - {eval_time: 9m, expr: *firing}
      - {eval_time: 10m, expr: *firing}
      - {eval_time: 15m, expr: *firing}

  - name: a removed replica still runs, and has an outdated view while another replica lags
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_leading{instance="a"}', values: 1x15}
      - {series: 'kvctrl_raft_voters{instance="a"}', values: 2x15}
      - {series: 'kvctrl_raft_replicas_unreachable{instance="a"}', values: 0x15}
      - {series: 'kvctrl_raft_replica_reachable{instance="a", node="b"}', values: 1x15}
      - {series: 'kvctrl_raft_replica_lag_entries{instance="a", node="b"}', values: 30000x15}
      - {series: 'kvctrl_raft_leading{instance="c"}', values: 0x15}
      - {series: 'kvctrl_raft_voters{instance="c"}', values: 3x15}
      - {series: 'kvctrl_raft_replicas_unreachable{instance="c"}', values: 2x15}
      - {series: 'kvctrl_raft_replica_reachable{instance="c", node="b"}', values: 0x15}
    promql_expr_test:
      - eval_time: 12m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="KvctrlTooFewReplicas"}', value: 1}
          - {labels: '{alertname="KvctrlReplicaBehind"}', value: 1}

  - name: a non-voting replica does not replace a voter
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_raft_replicas{instance="a"}', values: 3x15}
      - {series: 'kvctrl_raft_voters{instance="a"}', values: 2x15}
    promql_expr_test:
      - {eval_time: 12m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlTooFewReplicas"}', value: 1}]}

  - name: memory fills up
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_memory_used_bytes{instance="a"}', values: 3e9+5e7x15}
      - {series: 'kvctrl_memory_limit_bytes{instance="a"}', values: 4e9x15}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - {eval_time: 15m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlMemoryFills"}', value: 1}]}

  - name: a handler panics, and clients leak connections
    interval: 1m
    input_series:
      - *leader
      - {series: 'kvctrl_http_panics_total{instance="a"}', values: 0x10 1x20}
      - {series: 'kvctrl_http_connections{instance="a"}', values: 0x10 8000x20}
      - {series: 'kvctrl_http_connections_max{instance="a"}', values: 8192x30}
    promql_expr_test:
      - {eval_time: 10m, expr: *firing}
      - eval_time: 20m
        expr: *firing
        exp_samples: [{labels: '{alertname="KvctrlPanics"}', value: 1}, {labels: '{alertname="KvctrlConnectionsFull"}', value: 1}]

  - name: a problem with an alert of its own raises only that one, and any other raises the catch-all
    interval: 1m
    input_series:
      - *leader
      - *vanishedInfo
      - {series: 'kvctrl_problems{instance="a", code="vanished", severity="problem"}', values: 1x10 0x20}
      - {series: 'kvctrl_coordinator_servers_vanished{instance="a"}', values: 1x10 0x20}
      - {series: 'kvctrl_problems{instance="a", code="same_id", severity="problem"}', values: 0x15 1x15}
      - {series: 'kvctrl_problems{instance="b", code="same_id", severity="problem"}', values: 0x15 1x15}
    promql_expr_test:
      - {eval_time: 8m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlMPServerVanished"}', value: 1}]}
      - {eval_time: 14m, expr: *firing}
      - {eval_time: 25m, expr: *firing, exp_samples: [{labels: '{alertname="KvctrlProblem"}', value: 1}]}
      - eval_time: 25m
        expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        exp_samples: [{labels: '{alertname="KvctrlProblem", code="same_id"}', value: 1}]
