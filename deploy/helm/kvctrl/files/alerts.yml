# Prometheus alerting rules for kvctrl. The rules expect the setup of prometheus.yml: each replica is
# scraped directly, under the job name "kvctrl". They are evaluated separately for each value of the
# target label kvctrl_cluster. A single cluster does not need that label.
#
# Severity "page" means that a guarantee is broken or soon will be. Severity "ticket" means that all
# guarantees hold, but with less margin. runbook_url links to the remedy.
#
# Prometheus scrapes the replicas at different times, by default once per minute. Therefore no rule
# compares fast-changing values across replicas, and "for" is long enough to ignore a condition that
# lasts for only one scrape.
#
# increase() misses an event that precedes a series' first sample, and a new pod starts new series. Rules for
# single events therefore also accept a counter above 0 in a process that has just started.
#
# A partitioned replica has a wrong view of the others, so rules about members use only the leader's.
#
# To test the rules: promtool test rules alerts_test.yml
groups:
  - name: kvctrl-cluster
    rules:
      - alert: KvctrlNoLeader
        # If all replicas are down, only "up" is left. If the targets are gone too, there is no series at all.
        expr: >-
          (max by (kvctrl_cluster) (kvctrl_raft_has_leader) or 0 * max by (kvctrl_cluster) (up{job="kvctrl"})) == 0
          or absent(kvctrl_raft_has_leader or up{job="kvctrl"})
        for: 1m
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlNoLeader"
          summary: "The kvctrl cluster has no leader"
          description: "A majority of the replicas is down or partitioned. Writes and registrations wait and then fail. The remaining replicas still serve lookups."
      - alert: KvctrlReplicaDown
        expr: up{job="kvctrl"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlReplicaDown"
          summary: "Replica {{ $labels.instance }} is down"
          description: "Prometheus cannot scrape the replica. If it is one of three voters, one more failure will lose quorum and block writes."
      - alert: KvctrlReplicaRestarts
        # A replica can restart between two scrapes, so "up" does not show a crash loop.
        expr: changes(kvctrl_start_time_seconds[15m]) > 2
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlReplicaRestarts"
          summary: "Replica {{ $labels.instance }} is crash looping"
          description: "The replica restarted more than twice in 15 minutes. Its log and its exit code give the cause, such as a failing disk."
      - alert: KvctrlReplicaWithoutLeader
        expr: kvctrl_raft_has_leader == 0 and on (kvctrl_cluster) max by (kvctrl_cluster) (kvctrl_raft_has_leader) == 1
        for: 3m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlReplicaWithoutLeader"
          summary: "Replica {{ $labels.instance }} is partitioned from the leader"
          description: "Lookups on this replica are stale, and events from its workers are queued. The proxy keeps its existing connections and sends it no new ones."
      - alert: KvctrlTwoLeaders
        expr: sum by (kvctrl_cluster) (kvctrl_raft_leading) > 1
        for: 3m
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlTwoLeaders"
          summary: "More than one replica reports being the leader"
          description: "A partitioned leader steps down within a second. Either two clusters are scraped with the same kvctrl_cluster label, or this is a bug in kvctrl."
      - alert: KvctrlMemberMissing
        expr: max by (kvctrl_cluster) (kvctrl_raft_replicas_unreachable unless on (kvctrl_cluster, instance) kvctrl_raft_leading == 0) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlMemberMissing"
          summary: "The leader cannot reach {{ $value }} of the replicas"
          description: "While a voter is missing, the cluster tolerates fewer failures. Run kvctrld status to see which replicas are unreachable."
      - alert: KvctrlTooFewReplicas
        expr: >-
          max by (kvctrl_cluster) (
            kvctrl_raft_voters unless on (kvctrl_cluster, instance) kvctrl_raft_leading == 0
          ) < 3
        for: 10m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlTooFewReplicas"
          summary: "The cluster has fewer than three voters"
          description: "With a voter count of {{ $value }}, any failure will lose quorum and block writes. Add replicas with --join, and without --no-vote."
      - alert: KvctrlReplicaBehind
        # Other alerts cover an unreachable replica.
        expr: >-
          max by (kvctrl_cluster, node) (
            (kvctrl_raft_replica_lag_entries and kvctrl_raft_replica_reachable == 1)
            unless on (kvctrl_cluster, instance) kvctrl_raft_leading == 0
          ) > 20000
        for: 3m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlReplicaBehind"
          summary: "Replica {{ $labels.node }} lags by {{ $value }} log entries"
          description: "Lookups on this replica are stale. The replica is too slow for the write load, or is installing a snapshot repeatedly."
      - alert: KvctrlElections
        # Compares the highest term now with the highest term an hour ago. increase() would be
        # wrong, because a new replica starts at term 0 and a returning one at an old term.
        expr: max by (kvctrl_cluster) (kvctrl_raft_term) - max by (kvctrl_cluster) (max_over_time(kvctrl_raft_term[10m] offset 1h)) > 5
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlElections"
          summary: "{{ $value }} leader elections in the last hour"
          description: "The network between the replicas is unreliable, or their disks stall. Each election delays writes by about a second."
      - alert: KvctrlCommitSlow
        # "for" exceeds the rate's window, so that one burst of slow commits does not suffice.
        expr: >-
          histogram_quantile(0.99, sum by (kvctrl_cluster, le, instance) (rate(kvctrl_raft_commit_seconds_bucket[5m]))) > 0.25
          unless on (kvctrl_cluster, instance) kvctrl_raft_leading == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlCommitSlow"
          summary: "p99 commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "A commit waits for fsync on the leader and on the fastest follower. Check the disk latency of the replicas."
      - alert: KvctrlStateDiverged
        expr: >-
          kvctrl_state_uncertain == 1 or increase(kvctrl_state_divergences_total[1h]) > 0
          or kvctrl_state_divergences_total > 0 and on (kvctrl_cluster, instance) time() - kvctrl_start_time_seconds < 3600
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlStateDiverged"
          summary: "{{ $labels.instance }} has found that the replicas' states differ"
          description: "A replica that differs from the majority repairs itself. Without a majority, deletes are paused. Run kvctrld status."
      - alert: KvctrlClockSkew
        expr: abs(kvctrl_clock_offset_seconds) > 2
        for: 2m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlClockSkew"
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Cluster time follows the majority of the replicas, so one wrong clock does no harm, but a second one can end leases early. Check the machine's time synchronization."
      - alert: KvctrlMemoryFills
        expr: kvctrl_memory_used_bytes / (kvctrl_memory_limit_bytes > 0) > 0.85
        for: 5m
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlMemoryFills"
          summary: "Replica {{ $labels.instance }} is using {{ $value | humanizePercentage }} of its memory limit"
          description: "At the limit, the kernel kills the replica. All replicas hold the same index, so they reach it at about the same time."
      - alert: KvctrlCertificateExpires
        # The replica chooses the threshold from the certificate's lifetime.
        expr: >-
          kvctrl_problems{code=~"certificate_expires|certificate_expired"} > 0
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlCertificateExpires"
          summary: "A TLS certificate or CA of {{ $labels.instance }} expires soon, or has expired"
          description: "Clients and other replicas will reject an expired certificate. kvctrld status says which one it is. The replica reloads its files without a restart, and logs a warning if they are invalid."

  - name: kvctrl-disk
    rules:
      - alert: KvctrlDiskFills
        # The threshold is 1 GiB with the default minimum of 128 MiB.
        expr: kvctrl_disk_free_bytes < 8 * kvctrl_disk_min_free_bytes
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlDiskFills"
          summary: "The data disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free"
          description: "Below 128 MiB, the replica exits with code 5 and stops serving lookups. Replicas with disks of the same size will exit at about the same time."
      - alert: KvctrlDiskSlow
        expr: kvctrl_disk_slow == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlDiskSlow"
          summary: "The data disk of {{ $labels.instance }} is slow"
          description: "Writes to its Raft log take more than 250 ms. The replica leads only if no other is faster, and may fall behind. Check the volume's I/O limits."
      - alert: KvctrlPrefixStoreDegraded
        expr: kvctrl_coordinator_prefix_store_degraded == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlPrefixStoreDegraded"
          summary: "The prefix store of {{ $labels.instance }} is degraded: {{ $labels.condition }}"
          description: "The replica lacks the token IDs of some chunks, so KV events for routers and drains miss those chunks. Lookups are not affected."
      - alert: KvctrlSnapshotFails
        expr: >-
          increase(kvctrl_raft_snapshot_failures_total[1h]) > 0
          or kvctrl_raft_snapshot_failures_total > 0 and on (kvctrl_cluster, instance) time() - kvctrl_start_time_seconds < 3600
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlSnapshotFails"
          summary: "Replica {{ $labels.instance }} cannot write snapshots"
          description: "Without snapshots, the Raft log is not compacted and grows until the disk is full."
      - alert: KvctrlBackupOld
        # Both metrics are 0 on a replica without --backup-dir.
        expr: kvctrl_backup_age_seconds > 2 * kvctrl_backup_interval_seconds
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlBackupOld"
          summary: "The latest scheduled backup on {{ $labels.instance }} is {{ $value | humanizeDuration }} old"
          description: "Scheduled backups are failing. The replica's log gives the cause, such as a full disk."

  - name: kvctrl-workers
    rules:
      - alert: KvctrlQueueFills
        expr: kvctrl_ingest_queue_bytes / kvctrl_ingest_queue_max_bytes > 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlQueueFills"
          summary: "The worker event queue on {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: "Workers send events faster than the cluster commits them, or there is no leader. When the queue is full, workers buffer their events, so none is lost."
      - alert: KvctrlEventsWait
        expr: kvctrl_ingest_waiting_seconds > 10
        for: 1m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlEventsWait"
          summary: "Worker events on {{ $labels.instance }} have been waiting {{ $value | humanizeDuration }} to be committed"
          description: "There is no leader, or this replica cannot reach the leader. No events are lost, but lookups on all replicas are stale until the events are committed."
      - alert: KvctrlHeardLate
        expr: increase(kvctrl_ingest_heard_late_total[5m]) > 60
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlHeardLate"
          summary: "The leader is not acknowledging the worker heartbeats that {{ $labels.instance }} forwards"
          description: "At least 20% of the replica's liveness reports failed in the last five minutes. If this continues, healthy workers will be marked suspect and ranked last in lookups."
      - alert: KvctrlOperationsLost
        expr: >-
          increase(kvctrl_ingest_lost_operations_total[10m]) > 0
          or kvctrl_ingest_lost_operations_total > 0 and on (kvctrl_cluster, instance) time() - kvctrl_start_time_seconds < 600
        labels: {severity: page}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlOperationsLost"
          summary: "Replica {{ $labels.instance }} dropped worker events"
          description: "The index is inaccurate for the affected workers until they complete a full sync."
      - alert: KvctrlStreamsLossy
        # Counts only while a repair is overdue. No sync covers a disk, so it stays lossy for as long as its engine runs.
        expr: >-
          max by (kvctrl_cluster) (kvctrl_registry_lossy_streams) > 0
          and max by (kvctrl_cluster) (kvctrl_registry_sync_workers{state=~"wanted|syncing"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlStreamsLossy"
          summary: "The index of {{ $value }} cache locations is incomplete because events were lost"
          description: "Full syncs have been pending for 15 minutes, so lookups may return false hits or misses. Run kvctrld instances to list the workers, and check their engines' logs."
      - alert: KvctrlWorkersUnrepaired
        expr: max by (kvctrl_cluster) (kvctrl_registry_sync_workers{state="unrepaired"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlWorkersUnrepaired"
          summary: "{{ $value }} workers have lost events and cannot be repaired"
          description: "kvctrl requests a full sync in its response to a heartbeat, and these workers send no heartbeats. Set lmcache_worker_heartbeat_time on their engines and a heartbeat port on the replicas. Run kvctrld instances to list the workers."
      - alert: KvctrlSyncsFail
        # Ignores recently started replicas, which count old syncs again while they replay the log.
        expr: max by (kvctrl_cluster) (increase(kvctrl_registry_syncs_ended_total{outcome="failed"}[1h]) and on (kvctrl_cluster, instance) (time() - kvctrl_start_time_seconds > 2 * 3600)) > 3
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlSyncsFail"
          summary: "{{ $value }} full syncs failed in the last hour"
          description: "Each attempt pauses caching on the engine. Failed syncs are retried with a backoff of up to 10 minutes. Run kvctrld instances to list the workers, and check their engines' logs."
      - alert: KvctrlSyncsNotStarted
        expr: sum by (kvctrl_cluster) (increase(kvctrl_ingest_syncs_not_started_total[1h])) > 5
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlSyncsNotStarted"
          summary: "Workers ignored {{ $value }} requests for a full sync in the last hour"
          description: "An engine without a CPU cache cannot run a full sync. Other engines may still be starting, or may be hung."
      - alert: KvctrlEventsLostOnTheWay
        # The counter is replicated state, so on a new replica it jumps from 0 to the all-time
        # total. increase() would count that jump. min_over_time covers the first 30 minutes of scrapes.
        expr: >-
          max by (kvctrl_cluster) (kvctrl_registry_sequence_gaps_total) - (
            max by (kvctrl_cluster) (max_over_time(kvctrl_registry_sequence_gaps_total[10m] offset 30m))
            or max by (kvctrl_cluster) (min_over_time(kvctrl_registry_sequence_gaps_total[30m]))
          ) > 10
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlEventsLostOnTheWay"
          summary: "{{ $value }} gaps in worker event streams in the last 30 minutes"
          description: "Connections from the workers to the proxy or the replicas keep breaking. Each gap triggers a full sync."
      - alert: KvctrlWorkersSuspect
        # By default, a dead worker is suspect for only four minutes before it expires.
        expr: max by (kvctrl_cluster) (kvctrl_registry_workers{liveness="suspect"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlWorkersSuspect"
          summary: "{{ $value }} workers are unresponsive"
          description: "The workers have stopped sending heartbeats, or their ports are unreachable. Lookups rank them last. Run kvctrld instances to list them."
      - alert: KvctrlWorkersExpired
        # A rollout also expires workers, but does not shrink the fleet. kvctrld forget ends the problem.
        expr: >-
          max by (kvctrl_cluster) (kvctrl_registry_instances offset 1h) - max by (kvctrl_cluster) (kvctrl_registry_instances) > 0
          and on (kvctrl_cluster) sum by (kvctrl_cluster) (increase(kvctrl_ingest_expired_workers_total[1h])) > 0
          and on (kvctrl_cluster) max by (kvctrl_cluster) (kvctrl_problems{code="worker_expired"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlWorkersExpired"
          summary: "Workers have expired, and there are {{ $value }} fewer engines than an hour ago"
          description: "The engines stopped without deregistering. Run kvctrld status to list them."
      - alert: KvctrlCommandsFail
        # A refused command is the caller's mistake, and an interrupted one is normal in a failover.
        expr: sum by (kvctrl_cluster, command) (increase(kvctrl_commands_total{outcome=~"failed|partial|timed_out"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlCommandsFail"
          summary: "An engine failed a {{ $labels.command }} command in the last 15 minutes"
          description: "Run kvctrld events to find the operation, and kvctrld events ID for each worker's error."
      - alert: KvctrlPeerReadsFail
        # These are vLLM's metrics. Misses are normal, and so are refusals by a peer with another model. "for" outlasts
        # the range, so that the failures at one peer's crash do not count.
        expr: >-
          sum by (kvctrl_cluster, instance) (increase(vllm:kvctrl_peer_reads_total{result=~"failed|timeout"}[10m]))
          > clamp_min(sum by (kvctrl_cluster, instance) (increase(vllm:kvctrl_peer_reads_total{result="hit"}[10m])), 2)
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlPeerReadsFail"
          summary: "Most reads from peers fail on engine {{ $labels.instance }}"
          description: "The engine computes those prompts instead. Its log names the peers. Engines must reach each other on all ports."
      - alert: KvctrlBadFrames
        expr: sum by (kvctrl_cluster, instance, reason) (increase(kvctrl_ingest_bad_frames_total[10m])) > 10
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlBadFrames"
          summary: "Replica {{ $labels.instance }} is receiving invalid messages on its worker ports ({{ $labels.reason }})"
          description: "A client other than an LMCache worker may be connecting to a worker port. The replica's log names the sender."

  - name: kvctrl-coordinator
    rules:
      - alert: KvctrlCacheEventsLost
        # Both counters are replicated state, so the rule avoids increase(), as KvctrlEventsLostOnTheWay does.
        expr: >-
          max by (kvctrl_cluster) (lmcache_coordinator_ingest_event_batches_missing_total) - (
            max by (kvctrl_cluster) (max_over_time(lmcache_coordinator_ingest_event_batches_missing_total[10m] offset 30m))
            or max by (kvctrl_cluster) (min_over_time(lmcache_coordinator_ingest_event_batches_missing_total[30m]))
          ) > 0
          or max by (kvctrl_cluster) (lmcache_coordinator_ingest_events_dropped_by_servers_total) - (
            max by (kvctrl_cluster) (max_over_time(lmcache_coordinator_ingest_events_dropped_by_servers_total[10m] offset 30m))
            or max by (kvctrl_cluster) (min_over_time(lmcache_coordinator_ingest_events_dropped_by_servers_total[30m]))
          ) > 0
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlCacheEventsLost"
          summary: "{{ $value }} cache events or event batches from MP servers were lost in the last 30 minutes"
          description: "No replica accepted the events in time, and MP servers do not resend them. The healing section of GET /status on port 9300 lists the incomplete indexes. kvctrld status has advice for each."
      - alert: KvctrlCacheIncomplete
        # An L1 gap closes as the cache turns over, and storage that cannot be listed cannot be repaired. An operator
        # can do nothing about either, so both are excluded.
        expr: max by (kvctrl_cluster, tier) (kvctrl_coordinator_incomplete_holders{repaired_by="listing"}) > 0
        for: 3h
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlCacheIncomplete"
          summary: "{{ $value }} {{ $labels.tier }} indexes have been incomplete for three hours"
          description: "Lookups may return false hits or misses for the affected storage, which the healing section of GET /status on port 9300 lists. The leader's log shows why reconciliation fails."
      - alert: KvctrlLimitNearlyReached
        expr: >-
          max by (kvctrl_cluster, limit) (
            kvctrl_coordinator_limit_usage / kvctrl_coordinator_limit_max
            or kvctrl_limit_usage / kvctrl_limit_max
          ) >= 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlLimitNearlyReached"
          summary: "The limit {{ $labels.limit }} is {{ $value | humanizePercentage }} used"
          description: "Writes that would exceed the limit are rejected. Run kvctrld status to see how to make room."
      - alert: KvctrlMPServerVanished
        # Leaves time for a supervisor to restart or replace the server.
        expr: max by (kvctrl_cluster) (kvctrl_coordinator_servers_vanished) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlMPServerVanished"
          summary: "{{ $value }} MP servers have vanished"
          description: "The servers stopped sending heartbeats without deregistering, and nothing has replaced them. Run kvctrld status to list them, and kvctrld forget for those that are permanently gone."
      - alert: KvctrlMPServerUnreachable
        expr: max by (kvctrl_cluster) (kvctrl_coordinator_server_problems{code="http_port_unreachable"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlMPServerUnreachable"
          summary: "The HTTP port of {{ $value }} MP servers is unreachable"
          description: "Quotas, prefetches, moves and drains fail on these servers. LMCache listens only on 127.0.0.1 unless it is started with --http-host. Run kvctrld status to list the servers."
      - alert: KvctrlMPServerUnhealthy
        expr: max by (kvctrl_cluster) (kvctrl_coordinator_server_problems{code="server_unhealthy"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlMPServerUnhealthy"
          summary: "{{ $value }} MP servers report themselves as unhealthy"
          description: "Stores and loads may fail on these servers. Run kvctrld status to list them with the failing component."
      - alert: KvctrlMPServerMisconfigured
        expr: >-
          max by (kvctrl_cluster, code) (
            kvctrl_coordinator_server_problems{code="api_key_rejected"}
            or kvctrl_coordinator_server_problems{code="hash_mismatch"}
            or kvctrl_coordinator_server_problems{code="no_events"}
            or kvctrl_coordinator_server_problems{code="no_token_ids"}
          ) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlMPServerMisconfigured"
          summary: "{{ $value }} MP servers have a wrong setting: {{ $labels.code }}"
          description: "Lookups, KV events or commands do not work for these servers. Run kvctrld status to see the servers and the setting to change."

  - name: kvctrl-storage
    rules:
      - alert: KvctrlL2StoresFail
        expr: max by (kvctrl_cluster) (kvctrl_coordinator_storage_problems{code="l2_stores_failing"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlL2StoresFail"
          summary: "{{ $value }} MP servers fail to store chunks in L2"
          description: "Their storage is probably full or unreachable. Run kvctrld status to list the servers."
      - alert: KvctrlEvictionStalled
        expr: >-
          max by (kvctrl_cluster, code) (
            kvctrl_coordinator_storage_problems{code="pool_over_limit"}
            or kvctrl_coordinator_storage_problems{code="pool_expiry_stalled"}
          ) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlEvictionStalled"
          summary: "Eviction makes no progress in {{ $value }} L2 pools: {{ $labels.code }}"
          description: "The storage may fill up. Run kvctrld storage to see the pools and the cause."
      - alert: KvctrlPoolOverLimit
        expr: max by (kvctrl_cluster, pool) (kvctrl_coordinator_pool_used_bytes / kvctrl_coordinator_pool_limit_bytes) > 1.2
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlPoolOverLimit"
          summary: "The L2 pool {{ $labels.pool }} is at {{ $value | humanizePercentage }} of its limit"
          description: "Eviction does not keep up with the writes, or cannot reach the pool. Run kvctrld storage."
      - alert: KvctrlPoolOverCapacity
        expr: max by (kvctrl_cluster) (kvctrl_coordinator_storage_problems{code="pool_over_capacity"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlPoolOverCapacity"
          summary: "{{ $value }} L2 pools hold more than their declared capacity"
          description: "LMCache forgets its usage when it restarts. Start the replicas with --l2-limit declared to enforce the capacity."
      - alert: KvctrlStorageMisconfigured
        expr: >-
          max by (kvctrl_cluster, code) (
            kvctrl_coordinator_storage_problems{code="pool_limit_unknown"}
            or kvctrl_coordinator_storage_problems{code="pool_limit_held"}
            or kvctrl_coordinator_storage_problems{code="pool_unmanaged"}
            or kvctrl_coordinator_storage_problems{code="pool_shared_undeclared"}
            or kvctrl_coordinator_storage_problems{code="pool_unserved_models"}
            or kvctrl_coordinator_storage_problems{code="storage_settings_differ"}
          ) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlStorageMisconfigured"
          summary: "The storage limits do not apply as configured: {{ $labels.code }}"
          description: "A pool may grow beyond its limit. Run kvctrld status to see the setting to change."

  - name: kvctrl-routing
    rules:
      - alert: KvctrlRoutingConfigStale
        expr: >-
          max by (kvctrl_cluster, code) (
            kvctrl_routing_problems{code="pod_list_failed"}
            or kvctrl_routing_problems{code="pod_map_invalid"}
            or kvctrl_routing_problems{code="engine_file_invalid"}
          ) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlRoutingConfigStale"
          summary: "kvctrl cannot update its list of engines: {{ $labels.code }}"
          description: "Kubernetes does not list the pods, or a changed file is invalid. Routers get no cache hits for new engines. Run kvctrld status to see the error."
      - alert: KvctrlCacheNotRoutable
        # An engine that loads its model is not ready for some minutes, and is not in the pod map meanwhile.
        expr: >-
          max by (kvctrl_cluster, code) (
            kvctrl_routing_problems{code="server_without_pods"}
            or kvctrl_routing_problems{code="event_port_failed"}
            or kvctrl_routing_problems{code="block_size_mismatch"}
            or kvctrl_routing_problems{code="model_name_mismatch"}
            or kvctrl_routing_problems{code="engine_detached"}
          ) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlCacheNotRoutable"
          summary: "Routers are not informed of some cached chunks: {{ $labels.code }}"
          description: "The pod map does not match the fleet, so routers send requests to engines that must recompute them. Run kvctrld status to see the cause."
      - alert: KvctrlEngineEventsUnreadable
        expr: max by (kvctrl_cluster) (kvctrl_routing_problems{code="engine_events_unreadable"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlEngineEventsUnreadable"
          summary: "The KV events of {{ $value }} vLLM engines cannot be read"
          description: "Lookups miss the GPU caches of these engines. Run kvctrld status to see the engines and the error."
      - alert: KvctrlRouterDisconnected
        expr: >-
          max by (kvctrl_cluster, code) (
            kvctrl_routing_problems{code="router_unreachable"}
            or kvctrl_routing_problems{code="no_router"}
          ) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/mp/runbook.md#alerts:~:text=KvctrlRouterDisconnected"
          summary: "A router receives no KV events from kvctrl: {{ $labels.code }}"
          description: "The router does not know which engines have a prompt in LMCache, so the cache hit rate falls. Check the router and its KV event addresses."

  - name: kvctrl-commands
    rules:
      - alert: KvctrlCommandsStuck
        expr: min by (kvctrl_cluster) (kvctrl_registry_open_events) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlCommandsStuck"
          summary: "Operations have been in progress continuously for 15 minutes"
          description: "A worker is hung, a drain or warm-up is slow, or clients start operations continuously. Run kvctrld events --status running to list them."
      - alert: KvctrlPanics
        # The job kvctrl-coordinator has no start time, so this rule looks for a series that is new.
        expr: >-
          increase(kvctrl_http_panics_total[1h]) > 0
          or kvctrl_http_panics_total > 0 unless max_over_time(kvctrl_http_panics_total[1h] offset 1h)
          or increase(kvctrl_task_panics_total[1h]) > 0
          or kvctrl_task_panics_total > 0 unless max_over_time(kvctrl_task_panics_total[1h] offset 1h)
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlPanics"
          summary: "A request or background task on {{ $labels.instance }} panicked"
          description: "This is a bug in kvctrl. Please report it, with the stack trace from the replica's log."
      - alert: KvctrlConnectionsFull
        expr: kvctrl_http_connections / kvctrl_http_connections_max > 0.9
        for: 2m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlConnectionsFull"
          summary: "Replica {{ $labels.instance }} is using {{ $value | humanizePercentage }} of its HTTP connection limit"
          description: "At the limit, new connections are closed immediately. Look for clients that do not close their connections."

  - name: kvctrl-problems
    rules:
      - alert: KvctrlProblem
        # Covers every problem that kvctrld status reports, unless a more specific alert for it is pending or firing.
        expr: >-
          max by (kvctrl_cluster, code) (kvctrl_problems{severity="problem"}) > 0
          unless on (kvctrl_cluster, code) (kvctrl_problem_alert_info and on (kvctrl_cluster, alertname) ALERTS)
        for: 5m
        labels: {severity: ticket}
        annotations:
          runbook_url: "https://github.com/kvctrl/kvctrl/blob/main/docs/runbook.md#alerts:~:text=KvctrlProblem"
          summary: "kvctrl reports the problem {{ $labels.code }}"
          description: "Run kvctrld status to see what is affected and how to fix it."
