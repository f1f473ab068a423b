package httpapi

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/ingest"
	"github.com/kvctrl/kvctrl/internal/histogram"
	"github.com/kvctrl/kvctrl/internal/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

// keepMetrics adds the metrics of this plane. It counts lookups itself; other packages are
// queried at each scrape (sample).
func (s *Server) keepMetrics() {
	s.lookupSeconds = histogram.New(.000005, .00001, .000025, .00005, .0001, .00025,
		.0005, .001, .0025, .005, .01, .025, .1)
	s.lookupChunks = histogram.New(0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
	s.lookupHits = s.HitCounter("/lookup")
	s.Metrics.MustRegister(scrape.New(s.sample, lmcacheMetrics(), ingestMetrics(),
		registryMetrics(), commandMetrics(), hashMetrics(), []family{
			scrape.Spread("kvctrl_lookup_seconds",
				"Time to hash a prompt and search for its chunks, excluding HTTP handling.",
				func(*sample) histogram.Snapshot { return s.lookupSeconds.Snapshot() }),
			scrape.Spread("kvctrl_lookup_hit_chunks",
				"Chunks of the prompt held by the best-matching instance, per lookup; 0 for a miss.",
				func(*sample) histogram.Snapshot { return s.lookupChunks.Snapshot() }),
		}))
}

// countLookup counts one lookup.
func (s *Server) countLookup(took time.Duration, promptTokens int, hits []promptkeys.Hit) {
	var bestChunks, bestTokens int
	for _, h := range hits {
		bestChunks = max(bestChunks, h.Chunks)
		bestTokens = max(bestTokens, h.Tokens)
	}
	s.lookupSeconds.Observe(took.Seconds())
	s.lookupChunks.Observe(float64(bestChunks))
	s.lookupHits.Observe(promptTokens, bestTokens)
}

// figures are those of the history.
func (s *Server) figures() replica.Figures {
	return replica.Figures{Events: s.opts.State.Stats().Operations, Lookups: s.Counts.Seconds("/lookup", "/query"),
		Commits: s.opts.Ingest.Stats().CommitSeconds}
}

// sample is the state of the controller plane at one scrape.
type sample struct {
	totals   registry.Totals
	syncs    registry.SyncCounts
	ingest   ingest.Stats
	executor executor.Stats
	hash     promptkeys.Stats
}

type family = scrape.Family[*sample]

func (s *Server) sample() *sample {
	reg := s.opts.State.Registry()
	return &sample{totals: reg.Totals(), syncs: reg.SyncCounts(), ingest: s.opts.Ingest.Stats(),
		executor: s.opts.Executor.Stats(), hash: s.opts.Finder.Stats(reg)}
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
		scrape.One("kvctrl_registry_instances", "Registered instances.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Instances) }),
		{Name: "kvctrl_registry_workers", Help: "Registered workers by liveness.",
			Kind: scrape.Gauge, Labels: []string{"liveness"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.totals.Workers-s.totals.SuspectWorkers), "alive")
				emit(float64(s.totals.SuspectWorkers), "suspect")
			}},
		scrape.One("kvctrl_registry_unregistered_workers",
			"Workers that send events but are not registered. They receive no commands and serve no peers until "+
				"their engines restart.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.UnregisteredWorkers) }),
		scrape.One("kvctrl_registry_rival_workers", "Workers whose instance id is used by two engines.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.RivalWorkers) }),
		scrape.One("kvctrl_registry_keys", "Exact number of chunks held, counted once per holder.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Keys) }),
		scrape.One("kvctrl_registry_chunks",
			"Estimated number of distinct chunks; includes dead entries that are not yet removed.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Chunks) }),
		scrape.One("kvctrl_registry_dead_entries", "Dead index entries that are not yet removed.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.DeadSlots) }),
		scrape.One("kvctrl_registry_index_bytes", "Memory used by the chunk index.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.IndexBytes) }),
		scrape.One("kvctrl_registry_sequence_gaps_total",
			"Gaps in the event sequence numbers of all workers, including removed workers.",
			scrape.Counter, func(s *sample) float64 { return float64(s.totals.Gaps) }),
		scrape.One("kvctrl_registry_lossy_streams", "Worker locations with lost events that have not been repaired.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.LossyStreams) }),
		{Name: "kvctrl_registry_sync_workers", Help: "Workers by full sync state, excluding workers that need no " +
			"sync. wanted: will be requested with the next heartbeat; unrepaired: cannot be requested because the " +
			"worker sends no heartbeats.", Kind: scrape.Gauge, Labels: []string{"state"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.totals.WantedWorkers-s.totals.UnrepairedWorkers), "wanted")
				emit(float64(s.totals.UnrepairedWorkers), "unrepaired")
				emit(float64(s.totals.SyncingWorkers), "syncing")
				emit(float64(s.totals.SyncedWorkers), "completed")
			}},
		scrape.One("kvctrl_registry_syncs_started_total", "Full syncs started by workers, as applied by this process.",
			scrape.Counter, func(s *sample) float64 { return float64(s.syncs.Started) }),
		{Name: "kvctrl_registry_syncs_ended_total", Help: "Finished full syncs, by outcome. failed: timed out, or " +
			"too many concurrent evictions; replaced: superseded by a new sync of the same worker; dropped: " +
			"the worker left or registered again.", Kind: scrape.Counter, Labels: []string{"outcome"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.syncs.Completed), "completed")
				emit(float64(s.syncs.Failed), "failed")
				emit(float64(s.syncs.Replaced), "replaced")
				emit(float64(s.syncs.Dropped), "dropped")
			}},
		scrape.One("kvctrl_registry_sync_missing_batches", "Batches that full syncs in progress are still missing.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.MissingBatches) }),
		scrape.One("kvctrl_registry_events", "Commands kept in the history.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.Events) }),
		scrape.One("kvctrl_registry_open_events", "Commands that have not finished yet.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.OpenEvents) }),
		scrape.One("kvctrl_registry_awaited_moves",
			"Finished moves whose destination has not reported the moved chunks yet.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.totals.AwaitedMoves) }),
		scrape.One("kvctrl_registry_sessions", "Batch sessions kept to deduplicate worker batches.",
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
		{Name: "kvctrl_ingest_operations_total", Help: "Cache operations (admits and evicts) received from workers.",
			Kind: scrape.Counter, Labels: []string{"op"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.ingest.Admits), "admit")
				emit(float64(s.ingest.Evicts), "evict")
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
				for _, r := range ingest.Refusals() {
					emit(float64(s.ingest.Refused[r]), string(r))
				}
			}},
		scrape.Spread("kvctrl_ingest_batch_bytes", "Size of the worker batches committed to the Raft log.",
			func(s *sample) histogram.Snapshot { return s.ingest.BatchBytes }),
		scrape.Spread("kvctrl_ingest_commit_seconds",
			"Time from the first attempt to write a worker batch to the Raft log until it is committed.",
			func(s *sample) histogram.Snapshot { return s.ingest.CommitSeconds }),
		scrape.Spread("kvctrl_ingest_forward_seconds",
			"Time from the first attempt to write a worker batch until it is committed, for batches forwarded "+
				"to the leader.",
			func(s *sample) histogram.Snapshot { return s.ingest.ForwardSeconds }),
		{Name: "kvctrl_ingest_retries_total",
			Help: "Failed attempts to write a worker batch to the Raft log that were retried.",
			Kind: scrape.Counter, Labels: []string{"cause"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for _, c := range ingest.RetryCauses() {
					emit(float64(s.ingest.Retries[c]), string(c))
				}
			}},
		count("kvctrl_ingest_leader_changes_survived_total",
			"Worker batches committed despite a leader change during the attempt.",
			func(x ingest.Stats) uint64 { return x.LeaderChanges }),
		count("kvctrl_ingest_duplicate_batches_total",
			"Worker batches that an earlier attempt had already applied.",
			func(x ingest.Stats) uint64 { return x.Duplicates }),
		count("kvctrl_ingest_lost_records_total", "Records received from workers and then dropped.",
			func(x ingest.Stats) uint64 { return x.LostRecords }),
		count("kvctrl_ingest_lost_operations_total", "Operations received from workers and then dropped.",
			func(x ingest.Stats) uint64 { return x.LostOperations }),
		count("kvctrl_ingest_sequence_gaps_total", "Gaps in the sequence numbers of messages received by this replica.",
			func(x ingest.Stats) uint64 { return x.Gaps }),
		count("kvctrl_ingest_unknown_worker_operations_total",
			"Operations dropped because their worker is not registered.",
			func(x ingest.Stats) uint64 { return x.UnknownOperations }),
		count("kvctrl_ingest_late_operations_total",
			"Operations dropped because newer operations of the same worker had already been applied.",
			func(x ingest.Stats) uint64 { return x.LateOperations }),
		count("kvctrl_ingest_refused_records_total", "Records of known workers rejected because of a registry limit.",
			func(x ingest.Stats) uint64 { return x.RefusedRecords }),
		scrape.One("kvctrl_ingest_queue_bytes", "Size of the queue of worker events that are not yet applied.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.QueueBytes) }),
		scrape.One("kvctrl_ingest_queue_max_bytes",
			"Limit of kvctrl_ingest_queue_bytes. At the limit, the replica stops reading its PULL sockets.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.QueueMaxBytes) }),
		count("kvctrl_ingest_queue_blocked_total", "Times that a PULL socket had to wait because the queue was full.",
			func(x ingest.Stats) uint64 { return x.Blocked }),
		scrape.One("kvctrl_ingest_batches_outstanding", "Worker batches being written to the Raft log.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.Outstanding) }),
		scrape.One("kvctrl_ingest_waiting_seconds",
			"Time that the current worker batch has been waiting to be committed.",
			scrape.Gauge, func(s *sample) float64 { return s.ingest.Waiting.Seconds() }),
		scrape.One("kvctrl_ingest_pending_max", "Maximum number of pending worker requests per ROUTER socket.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.ingest.PendingMax) }),
		count("kvctrl_ingest_late_answers_total",
			"Worker requests that got a response after their wait for the Raft log or for a peer's P2P port timed out.",
			func(x ingest.Stats) uint64 { return x.LateAnswers }),
		count("kvctrl_ingest_undelivered_replies_total",
			"Replies that could not be delivered because the worker was gone or did not read them.",
			func(x ingest.Stats) uint64 { return x.UndeliveredReplies }),
		count("kvctrl_ingest_syncs_asked_total", "Full syncs requested from workers.",
			func(x ingest.Stats) uint64 { return x.SyncsAsked }),
		count("kvctrl_ingest_syncs_not_started_total",
			"Full sync requests that a worker did not act on in time, as counted by the leader.",
			func(x ingest.Stats) uint64 { return x.SyncsNotStarted }),
		count("kvctrl_ingest_sync_slots_unanswered_total",
			"Requests for a full sync slot that got no response from the leader.",
			func(x ingest.Stats) uint64 { return x.SlotsUnanswered }),
		count("kvctrl_ingest_expired_workers_total",
			"Workers that this replica removed, while it was the leader, because they exceeded the worker timeout.",
			func(x ingest.Stats) uint64 { return x.ExpiredWorkers }),
		count("kvctrl_ingest_heard_sent_total",
			"Workers in the liveness reports that this replica sent and the leader acknowledged.",
			func(x ingest.Stats) uint64 { return x.HeardSent }),
		count("kvctrl_ingest_heard_taken_total", "Workers in the liveness reports received from other replicas.",
			func(x ingest.Stats) uint64 { return x.HeardTaken }),
		count("kvctrl_ingest_heard_late_total",
			"Liveness reports that the leader did not acknowledge. The next report includes their workers.",
			func(x ingest.Stats) uint64 { return x.HeardLate }),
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
		each("in_use", "1 if lookups try this hash profile first, because it is configured or has had a recent hit.",
			scrape.Gauge, func(p *promptkeys.ProfileStats) float64 { return scrape.Flag(p.InUse) }),
		each("hits_total", "Lookups that had a hit with this hash profile.",
			scrape.Counter, func(p *promptkeys.ProfileStats) float64 { return float64(p.Hits) }),
		each("last_hit_timestamp_seconds",
			"Unix time of the last lookup hit with this hash profile; 0 if there was none.",
			scrape.Gauge, func(p *promptkeys.ProfileStats) float64 { return float64(p.LastHit) / 1e6 }),
		each("instances", "Registered instances whose last lookup hit used this hash profile.",
			scrape.Gauge, func(p *promptkeys.ProfileStats) float64 { return float64(p.Count) }),
		scrape.One("kvctrl_hash_profiles_found_total",
			"Times that automatic detection (--hash auto) started using a hash profile.",
			scrape.Counter, func(s *sample) float64 { return float64(s.hash.Found) }),
		scrape.One("kvctrl_hash_candidates", "Combinations of hash profile and chunk size that lookups may try.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.hash.Candidates) }),
		{Name: "kvctrl_hash_probes_total",
			Help: "Lookups that also tried the unused hash profiles, by whether one of them had a hit.",
			Kind: scrape.Counter, Labels: []string{"outcome"},
			Values: func(s *sample, emit func(float64, ...string)) {
				emit(float64(s.hash.ProbesHit), "hit")
				emit(float64(s.hash.ProbesMiss), "miss")
			}},
	}
}

// All values of the labels of command metrics.
var (
	commandKinds = []registry.CommandKind{registry.CommandClear, registry.CommandPin,
		registry.CommandCompress, registry.CommandDecompress, registry.CommandMove}
	commandEnds = []string{"done", "partial", "failed", "timed_out", "interrupted", "refused", "unknown"}
)

func commandMetrics() []family {
	return []family{
		scrape.One("kvctrl_commands_open", "Commands in progress on this replica.",
			scrape.Gauge, func(s *sample) float64 { return float64(s.executor.Open) }),
		{Name: "kvctrl_commands_total", Help: "Commands executed by this replica, by outcome.",
			Kind: scrape.Counter, Labels: []string{"command", "outcome"},
			Values: func(s *sample, emit func(float64, ...string)) {
				for _, k := range commandKinds {
					for _, end := range commandEnds {
						emit(float64(s.executor.Finished[executor.Outcome{Kind: k, End: end}]), string(k), end)
					}
				}
			}},
		{Name: "kvctrl_command_seconds",
			Help:   "Time from the creation of a command until its outcome is committed to the Raft log.",
			Labels: []string{"command"},
			Histograms: func(s *sample, emit func(histogram.Snapshot, ...string)) {
				for _, k := range commandKinds {
					emit(s.executor.Commands[k], string(k))
				}
			}},
		scrape.Spread("kvctrl_worker_answer_seconds",
			"Time until a worker responded to a command or the request timed out.",
			func(s *sample) histogram.Snapshot { return s.executor.Answers }),
	}
}
