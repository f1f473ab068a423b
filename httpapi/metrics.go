package httpapi

import (
	"slices"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/history"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
	"github.com/kvctrl/kvctrl/registry"
)

// registerMetrics registers the metrics of this plane. The server counts lookups itself, and queries the other packages
// at each scrape (see sample).
func (s *Server) registerMetrics() {
	s.lookupSeconds = histogram.New(.000005, .00001, .000025, .00005, .0001, .00025,
		.0005, .001, .0025, .005, .01, .025, .1)
	s.lookupChunks = histogram.New(0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
	s.lookupHits = s.HitCounter("/lookup")
	limitUsage := func(sample *sample) []limits.Usage {
		return slices.Concat(s.opts.State.Registry().LimitUsage(), s.LimitUsage(), sample.executor.Limits)
	}
	s.Metrics.MustRegister(scrape.New(s.sample, lmcacheMetrics(), ingestMetrics(),
		registryMetrics(), commandMetrics(), hashMetrics(), replica.LimitMetrics("kvctrl_", limitUsage), []family{
			scrape.Spread("kvctrl_lookup_seconds",
				"Time to hash a prompt and search for its chunks, excluding HTTP handling.",
				func(*sample) histogram.Snapshot { return s.lookupSeconds.Snapshot() }),
			scrape.Spread("kvctrl_lookup_hit_chunks",
				"Number of the prompt's chunks that are cached on the best-matching engine, per lookup; 0 for a miss.",
				func(*sample) histogram.Snapshot { return s.lookupChunks.Snapshot() }),
		}))
	s.Metrics.MustRegister(scrape.New(s.sampleServed, servedMetrics()))
}

// countHits adds the result of one lookup to the predicted hit rate.
func (s *Server) countHits(promptTokens int, hits []promptkeys.Hit) {
	var bestChunks, bestTokens int
	for _, h := range hits {
		if !h.CanServe() {
			continue
		}
		bestChunks = max(bestChunks, h.Chunks)
		bestTokens = max(bestTokens, h.Tokens)
	}
	s.lookupChunks.Observe(float64(bestChunks))
	s.lookupHits.Observe(promptTokens, bestTokens)
}

// historyCounters returns the counters from which the activity history is sampled.
func (s *Server) historyCounters() history.Counters {
	stats := s.opts.Ingest.Stats()
	return history.Counters{Events: s.opts.State.Stats().Operations,
		Lookups: s.Counters.Seconds("/lookup", "/query"), Commits: stats.CommitSeconds,
		P2PLookups: stats.P2PHits + stats.P2PMisses, P2PHits: stats.P2PHits, Engines: s.opts.Reports.LastMinute()}
}

// sample is the state of the controller plane at one scrape.
type sample struct {
	totals   registry.Totals
	syncs    registry.SyncStats
	ingest   ingest.Stats
	executor executor.Stats
	hash     promptkeys.Stats
	plugins  map[string]bool
}

type family = scrape.Family[*sample]

func (s *Server) sample() *sample {
	reg := s.opts.State.Registry()
	return &sample{totals: reg.Totals(), syncs: reg.SyncStats(), ingest: s.opts.Ingest.Stats(),
		executor: s.opts.Executor.Stats(), hash: s.opts.Finder.Stats(reg), plugins: reg.Plugins()}
}

// lmcacheMetrics are the gauges of LMCache's controller, with the same names, labels and
// help texts, so that existing dashboards and alerts keep working.
func lmcacheMetrics() []family {
	g := func(name, help string, v func(s *sample) float64) family {
		return family{Name: "lmcache:cache_controller_" + name, Help: help,
			Kind: scrape.Gauge, Labels: []string{"role"},
			Values: func(s *sample, emit func(float64, ...string)) { emit(v(s), "controller") }}
	}
	return []family{
		g("kv_pool_keys_count", "The number of keys in the KV pool",
			func(s *sample) float64 { return float64(s.totals.Keys) }),
		g("registered_workers_count", "The total number of registered workers",
			func(s *sample) float64 { return float64(s.totals.Workers) }),
		g("pull_socket_message_count", "The total number of messages received on PULL socket",
			func(s *sample) float64 { return float64(s.ingest.Pull.Messages) }),
		// LMCache counts both ROUTER sockets here, including heartbeats.
		g("reply_socket_message_count", "The total number of messages received on REPLY socket",
			func(s *sample) float64 {
				return float64(s.ingest.Reply.Messages + s.ingest.Heartbeat.Messages)
			}),
		g("pull_socket_has_pending", "Whether PULL socket has pending messages (1=yes, 0=no)",
			func(s *sample) float64 { return scrape.Flag(s.ingest.Pull.Pending) }),
		g("reply_socket_has_pending", "Whether REPLY socket has pending messages (1=yes, 0=no)",
			func(s *sample) float64 {
				return scrape.Flag(s.ingest.Reply.Pending || s.ingest.Heartbeat.Pending)
			}),
		g("pull_socket_active_requests", "Number of requests being processed from PULL socket",
			func(s *sample) float64 { return float64(s.ingest.Pull.Active) }),
		g("reply_socket_active_requests", "Number of requests being processed from REPLY socket",
			func(s *sample) float64 {
				return float64(s.ingest.Reply.Active + s.ingest.Heartbeat.Active)
			}),
		g("kv_op_seq_discontinuity_count", "Total count of KV operation sequence number discontinuities",
			func(s *sample) float64 { return float64(s.totals.Gaps) }),
		g("full_sync_workers_syncing", "Number of workers currently in full sync",
			func(s *sample) float64 { return float64(s.totals.SyncingWorkers) }),
		g("full_sync_workers_completed", "Number of workers that have completed full sync",
			func(s *sample) float64 { return float64(s.totals.SyncedWorkers) }),
		g("full_sync_global_progress", "Global full sync progress (0.0 to 1.0)",
			func(s *sample) float64 { return s.totals.SyncProgress }),
		g("full_sync_missing_batches_total", "Total count of missing batches across all syncing workers",
			func(s *sample) float64 { return float64(s.totals.MissingBatches) }),
	}
}

func registryMetrics() []family {
	return []family{
		scrape.One("kvctrl_registry_instances", "Number of registered in-process engines (LMCache instances).",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Instances) }),
		{Name: "kvctrl_registry_workers", Help: "Number of registered workers, by liveness state.",
			Kind: scrape.Gauge, Labels: []string{"liveness"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.totals.Workers-s.totals.SuspectWorkers), "alive")
				emit(float64(s.totals.SuspectWorkers), "suspect")
			}},
		scrape.One("kvctrl_registry_unregistered_workers",
			"Number of workers that send cache events but are not registered. These workers receive no commands and "+
				"serve no P2P transfers until their engines restart.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.UnregisteredWorkers) }),
		scrape.One("kvctrl_registry_rival_workers",
			"Number of workers whose instance ID (lmcache_instance_id) is used by two engines at the same time.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.RivalWorkers) }),
		{Name: "kvctrl_engine_plugin", Help: "1 if all workers of an in-process engine run the engine plugin, and " +
			"otherwise 0.", Kind: scrape.Gauge, Labels: []string{"instance_id"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for instance, hasPlugin := range s.plugins {
					emit(scrape.Flag(hasPlugin), instance)
				}
			}},
		scrape.One("kvctrl_registry_keys", "Exact number of chunk copies in the index. A chunk counts once for each "+
			"worker storage backend that holds it.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Keys) }),
		scrape.One("kvctrl_registry_chunks",
			"Estimated number of distinct cache chunks in the index, including obsolete entries that await garbage "+
				"collection.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Chunks) }),
		scrape.One("kvctrl_registry_dead_entries",
			"Number of obsolete entries in the chunk index that await garbage collection.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.DeadSlots) }),
		scrape.One("kvctrl_registry_index_bytes", "Memory used by the chunk index.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.IndexBytes) }),
		scrape.One("kvctrl_registry_sequence_gaps_total",
			"Number of gaps in the sequence numbers of workers' cache events, including those of removed workers. A "+
				"gap indicates lost events.",
			scrape.Counter, func(s *sample) float64 { return float64(s.totals.Gaps) }),
		scrape.One("kvctrl_registry_lossy_streams",
			"Number of worker storage backends whose index may be incorrect because cache events were lost.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.LossyStreams) }),
		{Name: "kvctrl_registry_sync_workers", Help: "Number of workers that need to resend their cache keys (full " +
			"sync), by sync state. wanted: the sync will be requested at the worker's next heartbeat. unrepaired: " +
			"the sync cannot be requested because the worker sends no heartbeats.",
			Kind: scrape.Gauge, Labels: []string{"state"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.totals.WantedWorkers-s.totals.UnrepairedWorkers), "wanted")
				emit(float64(s.totals.UnrepairedWorkers), "unrepaired")
				emit(float64(s.totals.SyncingWorkers), "syncing")
				emit(float64(s.totals.SyncedWorkers), "completed")
			}},
		scrape.One("kvctrl_registry_syncs_started_total", "Number of full syncs (a worker resends all its cache "+
			"keys) that workers started, counted when this process applies the Raft log.",
			scrape.Counter, func(s *sample) float64 { return float64(s.syncs.Started) }),
		{Name: "kvctrl_registry_syncs_ended_total", Help: "Number of finished full syncs (a worker resends all its " +
			"cache keys), by outcome. failed: the sync timed out, or there were too many concurrent evictions. " +
			"replaced: the worker started a new sync. dropped: the worker left or registered again.",
			Kind: scrape.Counter, Labels: []string{"outcome"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.syncs.Completed), "completed")
				emit(float64(s.syncs.Failed), "failed")
				emit(float64(s.syncs.Replaced), "replaced")
				emit(float64(s.syncs.Dropped), "dropped")
			}},
		scrape.One("kvctrl_registry_sync_missing_batches",
			"Number of key batches not yet received from workers that are resending their cache keys (full sync).",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.MissingBatches) }),
		scrape.One("kvctrl_registry_events",
			"Number of cache commands (such as move or clear) kept in the command history.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Events) }),
		scrape.One("kvctrl_registry_open_events",
			"Number of cache commands (such as move or clear) in the cluster that have not finished.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.OpenEvents) }),
		scrape.One("kvctrl_registry_awaited_moves",
			"Number of finished move commands whose destination engine has not yet reported the moved chunks.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.AwaitedMoves) }),
		scrape.One("kvctrl_registry_sessions",
			"Number of writer sessions that the state machine tracks to deduplicate retried batches of worker events.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Sessions) }),
	}
}

func ingestMetrics() []family {
	sockets := func(name, help string, kind prometheus.ValueType, v func(ingest.SocketStats) float64) family {
		return family{Name: name, Help: help, Kind: kind, Labels: []string{"socket"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(v(s.ingest.Pull), "pull")
				emit(v(s.ingest.Reply), "reply")
				emit(v(s.ingest.Heartbeat), "heartbeat")
			}}
	}
	count := func(name, help string, v func(ingest.Stats) uint64) family {
		return scrape.One(name, help, scrape.Counter, func(s *sample) float64 { return float64(v(s.ingest)) })
	}
	return []family{
		sockets("kvctrl_ingest_messages_total", "Messages received from workers.",
			scrape.Counter, func(x ingest.SocketStats) float64 { return float64(x.Messages) }),
		sockets("kvctrl_ingest_active", "Worker messages currently being handled.",
			scrape.Gauge, func(x ingest.SocketStats) float64 { return float64(x.Active) }),
		{Name: "kvctrl_ingest_operations_total", Help: "Number of cache events (chunk stored or evicted) received " +
			"from workers.",
			Kind: scrape.Counter, Labels: []string{"op"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.ingest.Admits), "admit")
				emit(float64(s.ingest.Evicts), "evict")
			}},
		{Name: "kvctrl_p2p_lookups_total", Help: "Number of times that a worker asked for a peer from which to read " +
			"a prompt. The result is hit if the response named a peer, and miss otherwise.",
			Kind: scrape.Counter, Labels: []string{"result"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.ingest.P2PHits), "hit")
				emit(float64(s.ingest.P2PMisses), "miss")
			}},
		{Name: "kvctrl_ingest_bad_frames_total", Help: "Messages from workers that could not be decoded.",
			Kind: scrape.Counter, Labels: []string{"reason"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for _, r := range ingest.BadReasons() {
					emit(float64(s.ingest.BadFrames[r]), string(r))
				}
			}},
		{Name: "kvctrl_ingest_refused_total", Help: "Valid messages from workers that were rejected.",
			Kind: scrape.Counter, Labels: []string{"reason"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for _, r := range ingest.Rejections() {
					emit(float64(s.ingest.Rejected[r]), string(r))
				}
			}},
		scrape.Spread("kvctrl_ingest_batch_bytes", "Size of the batches of worker events committed to the Raft log.",
			func(s *sample) histogram.Snapshot { return s.ingest.BatchBytes }),
		scrape.Spread("kvctrl_ingest_commit_seconds",
			"Time from the first attempt to write a batch of worker events to the Raft log until the batch is "+
				"committed.",
			func(s *sample) histogram.Snapshot { return s.ingest.CommitSeconds }),
		scrape.Spread("kvctrl_ingest_forward_seconds",
			"Time from the first attempt to forward a batch of worker events to the leader until the batch is "+
				"committed.",
			func(s *sample) histogram.Snapshot { return s.ingest.ForwardSeconds }),
		{Name: "kvctrl_ingest_retries_total",
			Help: "Number of retries of writing a batch of worker events to the Raft log.",
			Kind: scrape.Counter, Labels: []string{"cause"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for _, c := range ingest.RetryCauses() {
					emit(float64(s.ingest.Retries[c]), string(c))
				}
			}},
		count("kvctrl_ingest_leader_changes_survived_total",
			"Number of batches of worker events that were committed although the leader changed during the write.",
			func(x ingest.Stats) uint64 { return x.LeaderChanges }),
		count("kvctrl_ingest_duplicate_batches_total",
			"Number of retried batches of worker events that an earlier attempt had already applied.",
			func(x ingest.Stats) uint64 { return x.Duplicates }),
		count("kvctrl_ingest_lost_records_total", "Number of records that were received from workers but never "+
			"committed to the Raft log. A record is one state update, such as a registration or a group of cache "+
			"events.",
			func(x ingest.Stats) uint64 { return x.LostRecords }),
		count("kvctrl_ingest_lost_operations_total", "Number of cache events (chunk stored or evicted) that were "+
			"received from workers but never committed to the Raft log.",
			func(x ingest.Stats) uint64 { return x.LostOperations }),
		count("kvctrl_ingest_sequence_gaps_total", "Number of gaps in the sequence numbers of the worker messages "+
			"received by this replica. A gap indicates lost events.",
			func(x ingest.Stats) uint64 { return x.Gaps }),
		count("kvctrl_ingest_unknown_worker_operations_total",
			"Number of cache events dropped because the worker that sent them is not registered.",
			func(x ingest.Stats) uint64 { return x.UnknownOperations }),
		count("kvctrl_ingest_late_operations_total",
			"Number of cache events dropped because newer events from the same worker had already been applied.",
			func(x ingest.Stats) uint64 { return x.LateOperations }),
		count("kvctrl_ingest_refused_records_total", "Number of state updates from known workers that were rejected "+
			"because a limit of the replicated state was reached.",
			func(x ingest.Stats) uint64 { return x.RejectedRecords }),
		scrape.One("kvctrl_ingest_queue_bytes", "Size of the queue of worker events that are not yet applied.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.QueueBytes) }),
		scrape.One("kvctrl_ingest_queue_max_bytes",
			"Maximum size of the queue of worker events. While the queue is full, the replica stops reading events "+
				"from workers.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.QueueMaxBytes) }),
		count("kvctrl_ingest_queue_blocked_total",
			"Number of times that this replica paused reading worker events because its event queue was full.",
			func(x ingest.Stats) uint64 { return x.Blocked }),
		scrape.One("kvctrl_ingest_batches_outstanding",
			"Number of batches of worker events that are being written to the Raft log.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.Outstanding) }),
		scrape.One("kvctrl_ingest_waiting_seconds",
			"Time that the current batch of worker events has been waiting to be committed to the Raft log.",
			scrape.Gauge, func(s *sample) float64 { return s.ingest.Waiting.Seconds() }),
		scrape.One("kvctrl_ingest_pending_max",
			"Maximum number of pending worker requests per ZeroMQ request (ROUTER) socket.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.PendingMax) }),
		count("kvctrl_ingest_late_answers_total",
			"Number of worker requests that were answered only after a timeout, while waiting for a Raft commit or "+
				"for another worker's P2P port.",
			func(x ingest.Stats) uint64 { return x.LateResponses }),
		count("kvctrl_ingest_undelivered_replies_total",
			"Number of responses that could not be delivered because the worker had disconnected or was not reading.",
			func(x ingest.Stats) uint64 { return x.UndeliveredReplies }),
		count("kvctrl_ingest_syncs_asked_total",
			"Number of times that a worker was asked to resend all its cache keys (full sync).",
			func(x ingest.Stats) uint64 { return x.SyncsRequested }),
		count("kvctrl_ingest_syncs_not_started_total",
			"Number of times that a worker was asked to resend all its cache keys (full sync) but did not start in "+
				"time. Counted by the leader.",
			func(x ingest.Stats) uint64 { return x.SyncsNotStarted }),
		count("kvctrl_ingest_sync_slots_unanswered_total",
			"Number of requests for permission to start a full sync (a worker resends all its cache keys) that got "+
				"no response from the leader.",
			func(x ingest.Stats) uint64 { return x.SlotsUnanswered }),
		count("kvctrl_ingest_expired_workers_total",
			"Number of workers that this replica removed as the leader because they were silent for longer than "+
				"--lmcache-worker-timeout.",
			func(x ingest.Stats) uint64 { return x.ExpiredWorkers }),
		count("kvctrl_ingest_heard_sent_total",
			"Number of workers that this replica reported to the leader as alive, summed over all acknowledged "+
				"reports.",
			func(x ingest.Stats) uint64 { return x.LastSeenSent }),
		count("kvctrl_ingest_heard_taken_total",
			"Number of workers that other replicas reported to this replica as alive, summed over all reports.",
			func(x ingest.Stats) uint64 { return x.LastSeenTaken }),
		count("kvctrl_ingest_heard_late_total",
			"Number of worker liveness reports from this replica that the leader did not acknowledge. The affected "+
				"workers are included in the next report.",
			func(x ingest.Stats) uint64 { return x.LastSeenLate }),
	}
}

// hashMetrics are about the hash profiles of lookups. Their labels are the names and chunk
// sizes of the finder's candidates, which do not change after the start. Only profiles that
// are in use or have had a hit are exported.
func hashMetrics() []family {
	each := func(name, help string, kind prometheus.ValueType, v func(p *promptkeys.ProfileStats) float64) family {
		return family{Name: "kvctrl_hash_profile_" + name, Help: help,
			Kind: kind, Labels: []string{"profile", "chunk_size"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for i := range s.hash.Profiles {
					p := &s.hash.Profiles[i]
					emit(v(p), p.Name, strconv.Itoa(p.ChunkSize))
				}
			}}
	}
	return []family{
		each("in_use", "1 if lookups try this hash profile (algorithm and seed) first, because the profile is "+
			"configured or has had a recent hit.",
			scrape.Gauge, func(p *promptkeys.ProfileStats) float64 { return scrape.Flag(p.InUse) }),
		each("hits_total", "Number of lookups that had a hit with this hash profile (algorithm and seed).",
			scrape.Counter, func(p *promptkeys.ProfileStats) float64 { return float64(p.Hits) }),
		each("last_hit_timestamp_seconds",
			"Unix time of the last lookup hit with this hash profile (algorithm and seed); 0 if there was none.",
			scrape.Gauge, func(p *promptkeys.ProfileStats) float64 { return float64(p.LastHit) / 1e6 }),
		each("instances",
			"Number of registered engines whose last lookup hit used this hash profile (algorithm and seed).",
			scrape.Gauge, func(p *promptkeys.ProfileStats) float64 { return float64(p.Count) }),
		scrape.One("kvctrl_hash_profiles_found_total",
			"Number of times that automatic detection (--hash auto) started using a hash profile (algorithm and seed).",
			scrape.Counter, func(s *sample) float64 { return float64(s.hash.Found) }),
		scrape.One("kvctrl_hash_candidates", "Number of combinations of hash profile (algorithm and seed) and chunk "+
			"size that lookups may try when computing chunk keys.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.hash.Candidates) }),
		{Name: "kvctrl_hash_probes_total",
			Help: "Number of lookups that also tried the hash profiles (algorithm and seed) that are not in use, by " +
				"whether one of those profiles had a hit.",
			Kind: scrape.Counter, Labels: []string{"outcome"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.hash.ProbesHit), "hit")
				emit(float64(s.hash.ProbesMiss), "miss")
			}},
	}
}

// All values of the labels of command metrics.
var (
	commandKinds = []registry.CommandKind{registry.CommandClear, registry.CommandPin, registry.CommandUnpin,
		registry.CommandCompress, registry.CommandDecompress, registry.CommandMove}
	commandEnds = []string{"done", "partial", "failed", "timed_out", "interrupted", "refused", "unknown"}
)

func commandMetrics() []family {
	return []family{
		scrape.One("kvctrl_commands_open",
			"Number of cache commands (such as move or clear) in progress on this replica.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.executor.Open) }),
		{Name: "kvctrl_commands_total", Help: "Number of cache commands (such as move or clear) executed by this " +
			"replica, by outcome.",
			Kind: scrape.Counter, Labels: []string{"command", "outcome"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for _, k := range commandKinds {
					for _, end := range commandEnds {
						emit(float64(s.executor.Finished[executor.Outcome{Kind: k, End: end}]), string(k), end)
					}
				}
			}},
		{Name: "kvctrl_command_seconds",
			Help: "Time from the creation of a cache command (such as move or clear) until its outcome is " +
				"committed to the Raft log.",
			Labels: []string{"command"},
			Histograms: func(s *sample, emit func(histogram.Snapshot, ...string)) {
				for _, k := range commandKinds {
					emit(s.executor.Commands[k], string(k))
				}
			}},
		scrape.Spread("kvctrl_worker_answer_seconds",
			"Time until a worker responded to a command or the request timed out.",
			func(s *sample) histogram.Snapshot { return s.executor.ResponseTimes }),
	}
}
