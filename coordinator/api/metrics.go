package api

import (
	"net"
	"os"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/loopstats"
)

// This file has the ways to write a metric, and those of what LMCache's coordinator has, too: with the same names,
// labels and help texts, so that existing dashboards and alerts keep working. All replicas show the same, except for
// what each counts for itself: unknown heartbeats, and the passes of loops, which only the leader runs.

type family = scrape.Family[*sample]

type number interface{ int | int64 | uint64 | float64 }

func gauge[N number](name, help string, v func(*sample) N) family {
	return scrape.One(name, help, scrape.Gauge, func(s *sample) float64 { return float64(v(s)) })
}

func counter[N number](name, help string, v func(*sample) N) family {
	return scrape.One(name, help, scrape.Counter, func(s *sample) float64 { return float64(v(s)) })
}

// gauges has one for each value of a label.
func gauges[N number](name, label, help string, v func(*sample) map[string]N) family {
	return family{Name: name, Help: help, Kind: scrape.Gauge, Labels: []string{label},
		Values: func(s *sample, emit func(float64, ...string)) {
			for value, n := range v(s) {
				emit(float64(n), value)
			}
		}}
}

// mapped converts all values of a map.
func mapped[A, B any](all map[string]A, f func(A) B) map[string]B {
	out := make(map[string]B, len(all))
	for name, a := range all {
		out[name] = f(a)
	}
	return out
}

func counters[N number](name, label, help string, v func(*sample) map[string]N) family {
	f := gauges(name, label, help, v)
	f.Kind = scrape.Counter
	return f
}

// spread is a histogram as LMCache exports it: three counters, whose names are not those that Prometheus looks for.
// A real one has the plain name.
func spread(name, help string, labels []string,
	each func(s *sample, emit func(h histogram.Snapshot, labels ...string))) []family {
	one := func(suffix, what string, v func(histogram.Snapshot) float64) family {
		return family{Name: name + suffix, Help: help + what, Kind: scrape.Counter, Labels: labels,
			Values: func(s *sample, emit func(float64, ...string)) {
				each(s, func(h histogram.Snapshot, labels ...string) { emit(v(h), labels...) })
			}}
	}
	return []family{
		{Name: name, Help: help, Labels: labels, Histograms: each},
		one("_sum_total",
			" This series is the sum of the observed values.", func(h histogram.Snapshot) float64 { return h.Sum }),
		one("_count_total",
			" This series counts the observations.", func(h histogram.Snapshot) float64 { return float64(h.Count) }),
		{Name: name + "_bucket_total", Help: help + " This series holds the cumulative histogram buckets. The le " +
			"label is the upper bound.", Kind: scrape.Counter,
			Labels: append([]string{"le"}, labels...),
			Values: func(s *sample, emit func(float64, ...string)) {
				each(s, func(h histogram.Snapshot, labels ...string) {
					for le, n := range h.Buckets {
						emit(float64(n), append([]string{strconv.FormatFloat(le, 'f', -1, 64)}, labels...)...)
					}
					emit(float64(h.Count), append([]string{"+Inf"}, labels...)...)
				})
			}},
	}
}

// ingestMetrics are about what servers report.
func ingestMetrics() []family {
	const name = "lmcache_coordinator_ingest_"
	return []family{
		counters(name+"event_batches_received_total", "result",
			"Number of cache-event batches received from MP servers, by the result of the duplicate and staleness "+
				"checks.",
			func(s *sample) map[string]uint64 {
				return map[string]uint64{"applied": s.counts.Applied, "duplicate": s.counts.Duplicate + s.counts.Late,
					"stale": s.counts.Stale}
			}),
		counter("kvctrl_coordinator_event_batches_late_total", "Cache-event batches that were never applied because "+
			"a later batch from the same server arrived first. LMCache counts them as duplicates.",
			func(s *sample) uint64 { return s.counts.Late }),
		counter("kvctrl_coordinator_event_batches_refused_total",
			"Cache-event batches dropped because a limit of the replicated state was reached. "+
				"Always 0 in a healthy fleet.",
			func(s *sample) uint64 { return s.counts.Refused }),
		counter(name+"event_batches_missing_total",
			"Number of cache-event batches that never arrived, detected as gaps in an MP server's sequence numbers.",
			func(s *sample) uint64 { return s.counts.Missing }),
		counter(name+"events_dropped_by_servers_total",
			"Number of cache events that MP servers dropped instead of delivering them, as reported by the servers.",
			func(s *sample) uint64 { return s.counts.Dropped }),
		perServer("event_batches_missing",
			"Number of cache-event batches from this MP server that never arrived, since the server last started.",
			func(st stream) *float64 { return new(float64(st.Missing)) }),
		perServer("events_dropped", "Number of cache events that this MP server dropped instead of delivering them, "+
			"since the server last started.",
			func(st stream) *float64 { return new(float64(st.Dropped)) }),
		perServer("view_incomplete",
			"1 if the index is known to be missing part of this MP server's cache contents, otherwise 0.",
			func(st stream) *float64 { return new(scrape.Flag(st.Gap)) }),
		perServer("seconds_since_last_event",
			"Seconds since the last cache-event batch from this MP server was applied.",
			func(st stream) *float64 { return st.Age }),
		perServer("event_delivery_delay_seconds", "Delivery latency of the last applied cache-event batch from this "+
			"MP server. The value includes the clock skew between the two hosts. Reported only by the replica that "+
			"received the batch.",
			func(st stream) *float64 { return st.Delay }),
		counters(name+"batches_delivered_total", "consumer",
			"Number of accepted cache-event batches delivered to each consuming component of the coordinator.",
			func(s *sample) map[string]uint64 {
				return mapped(s.consumers(), func(c consumer) uint64 { return c.Batches })
			}),
		counters(name+"batch_apply_time_seconds_total", "consumer",
			"Total time spent applying accepted cache-event batches, by consuming component. kvctrl reports all of "+
				"the time under KeyDirectory.",
			func(s *sample) map[string]float64 {
				return mapped(s.consumers(), func(c consumer) float64 { return c.Seconds })
			}),
		{Name: name + "batch_apply_failures_total", Kind: scrape.Counter, Labels: []string{"consumer", "op"},
			Help: "Number of failures to apply a cache-event batch (op=consume) or to invalidate an MP server's L1 " +
				"keys (op=fence). Always 0, because a replica stops if it cannot apply a Raft log entry.",
			Values: func(s *sample, emit func(float64, ...string)) {
				for name, c := range s.consumers() {
					emit(float64(c.Failures), name, "consume")
					emit(float64(c.Fences), name, "fence")
				}
			}},
	}
}

// perServer is a gauge of each server that reports events.
func perServer(name, help string, v func(stream) *float64) family {
	return gauges("lmcache_coordinator_ingest_server_"+name, "instance_id", help, func(s *sample) map[string]float64 {
		all := map[string]float64{}
		for _, st := range s.streams {
			if n := v(st); n != nil {
				all[st.Instance] = *n
			}
		}
		return all
	})
}

// contentMetrics are about what is stored.
func contentMetrics() []family {
	placements := func(s *sample) map[string]int64 { return s.stored().placements }
	bytes := func(s *sample) map[string]int64 { return s.stored().bytes }
	return []family{
		gauge("lmcache_coordinator_key_directory_keys_tracked",
			"Number of indexed cache keys that are stored in at least one location.",
			func(s *sample) int64 { return s.stored().keys }),
		gauges("lmcache_coordinator_key_directory_server_l1_keys", "instance_id",
			"Number of L1 keys reported by each MP server. A sudden drop to 0 means that the server's keys were "+
				"invalidated, for example after a restart.",
			func(s *sample) map[string]int64 { return s.stored().l1Keys }),
		gauges("lmcache_coordinator_key_directory_placements", "tier", "Number of indexed placements, by tier. A "+
			"placement is one copy of a cache key, in the L1 cache of one MP server or in one L2 backend.", placements),
		gauges("lmcache_coordinator_key_directory_placement_bytes", "tier",
			"Logical size of all indexed copies of cache keys, as reported by MP servers, by tier.", bytes),
		gauges("lmcache_coordinator_usage_bytes_stored", "tier",
			"Total size of the cached data that MP servers have reported, by tier.", bytes),
		gauges("lmcache_mp_key_directory_placement_count", "tier",
			"Number of indexed copies of cache keys. Deprecated: use lmcache_coordinator_key_directory_placements.",
			placements),
		gauges("lmcache_mp_key_directory_placement_size_bytes", "tier",
			"Logical size of all indexed copies of cache keys. Deprecated: use "+
				"lmcache_coordinator_key_directory_placement_bytes.", bytes),
	}
}

// memberMetrics are about who is registered.
func memberMetrics() []family {
	return []family{
		gauge("lmcache_coordinator_registry_servers_registered",
			"Number of MP servers registered with the coordinator.",
			func(s *sample) int { return len(s.Servers) }),
		counters("lmcache_coordinator_registry_server_membership_changes_total", "change",
			"Number of MP server membership changes, by type: registered, re_registered, deregistered, timed_out or "+
				"unknown_heartbeat. A steady increase in re_registered or timed_out indicates flapping servers.",
			(*sample).changes),
		gauges("lmcache_coordinator_registry_server_seconds_since_heartbeat", "instance_id",
			"Seconds since the last heartbeat of each registered MP server.",
			func(s *sample) map[string]float64 { return mapped(s.silence, time.Duration.Seconds) }),
		gauge("kvctrl_coordinator_chunk_size", "The fleet's chunk size in tokens; 0 until the chunk size is set.",
			func(s *sample) int64 { return s.ChunkSize }),
	}
}

// loopMetrics are about what runs in the background.
func loopMetrics() []family {
	const name = "lmcache_coordinator_background_loop_"
	return []family{
		gauges(name+"last_success_timestamp_seconds", "loop",
			"Unix time of the last successful run of each background loop. Only the leader runs background loops.",
			func(s *sample) map[string]float64 {
				all := map[string]float64{}
				for loop, l := range s.loops {
					if at := l.Stats().LastOK; !at.IsZero() {
						all[loop] = scrape.UnixSeconds(at)
					}
				}
				return all
			}),
		gauges(name+"interval_seconds", "loop", "Configured interval between runs of each background loop.",
			func(s *sample) map[string]float64 {
				return mapped(s.loops, func(l *loopstats.Loop) float64 { return l.Interval.Seconds() })
			}),
		{Name: name + "passes_total", Kind: scrape.Counter, Labels: []string{"loop", "result"},
			Help: "Number of runs of each background loop, by result. A failed run is logged and does not stop the " +
				"loop.",
			Values: func(s *sample, emit func(float64, ...string)) {
				for loop, l := range s.loops {
					emit(float64(l.Stats().OK), loop, "ok")
					emit(float64(l.Stats().Failed), loop, "failed")
				}
			}},
		gauges("lmcache_coordinator_controller_up", "controller",
			"1 if the named coordinator component (such as quota eviction or prefetching) is running, 0 if the "+
				"component failed to start.",
			func(s *sample) map[string]float64 { return mapped(s.controllers, scrape.Flag) }),
		counter("lmcache_coordinator_event_loop_blocked_seconds_total",
			"Total time that the event loop of LMCache's coordinator was blocked. Always 0, because kvctrl has no "+
				"event loop.", none),
	}
}

// none is the value of what does not exist here.
func none(*sample) int { return 0 }

// fileMetrics are about snapshots of the replicated state, which come closest to LMCache's checkpoints and its file of
// metadata.
func fileMetrics() []family {
	return append(spread("lmcache_coordinator_checkpoint_file_write_duration_seconds",
		"Time to write a Raft snapshot, by phase. Only the write phase is measured; the other phases are always 0.",
		[]string{"phase"},
		func(s *sample, emit func(histogram.Snapshot, ...string)) {
			emit(histogram.Snapshot{}, "pause_ingest")
			emit(histogram.Snapshot{}, "copy")
			emit(s.node.SnapshotSeconds, "write")
		}),
		counters("lmcache_coordinator_checkpoint_file_writes_total", "result",
			"Number of attempts to write a Raft snapshot, by result. quiesce_timeout is always 0, because snapshots "+
				"do not block writes.",
			func(s *sample) map[string]uint64 {
				return map[string]uint64{"ok": s.node.SnapshotSeconds.Count, "quiesce_timeout": 0,
					"error": s.node.SnapshotFailures}
			}),
		gauges("lmcache_coordinator_checkpoint_file_restored_on_start", "outcome",
			"1 for the startup mode of this replica: cold (no Raft snapshot) or restored (from a Raft snapshot). A "+
				"replica with an unreadable snapshot does not start.",
			func(s *sample) map[string]float64 {
				return map[string]float64{"cold": scrape.Flag(s.fsm.Restores == 0),
					"restored": scrape.Flag(s.fsm.Restores > 0), "ignored": 0}
			}),
		counters("lmcache_coordinator_metadata_file_writes_total", "result",
			"Writes of LMCache's metadata file. Always 0: kvctrl stores pins and quotas in the Raft log.",
			func(*sample) map[string]int { return map[string]int{"ok": 0, "error": 0} }),
	)
}

// outboxMetrics are about the queue of events for the log, which LMCache does not have.
func outboxMetrics() []family {
	const name = "kvctrl_coordinator_outbox_"
	return []family{
		gauge(name+"bytes",
			"Bytes of cache events that this replica has accepted but not yet committed to the Raft log.",
			func(s *sample) int64 { return s.queue.Bytes }),
		gauge(name+"max_bytes",
			"Maximum size of the cache events that wait on this replica to be committed to the Raft log. Events that "+
				"exceed the limit are rejected and lost.",
			func(s *sample) int64 { return s.queue.MaxBytes }),
		gauge(name+"servers",
			"Number of MP servers whose cache events are waiting on this replica to be committed to the Raft log.",
			func(s *sample) int { return s.queue.Instances }),
		gauge(name+"waiting_seconds", "Time since the first attempt to commit the oldest in-flight cache events.",
			func(s *sample) float64 { return s.queue.Waiting.Seconds() }),
		counter(name+"refused_batches_total",
			"Number of cache-event batches rejected because the queue of uncommitted events was full.",
			func(s *sample) uint64 { return s.queue.Refused }),
		counter(name+"lost_batches_total",
			"Cache-event batches that were accepted but never committed to the Raft log.",
			func(s *sample) uint64 { return s.queue.Lost }),
		counter(name+"held_requests_total",
			"POST /events requests that got a response before all of their batches were committed to the Raft log.",
			func(s *sample) uint64 { return s.queue.Held }),
		counter(name+"retries_total", "Attempts to commit cache events that failed and were retried.",
			func(s *sample) uint64 { return s.queue.Retries }),
		counters("kvctrl_coordinator_left_out_keys_total", "reason", "Number of cache keys with tags (such as a LoRA "+
			"adapter) that this replica did not index, because some replicas run an older release or there are too "+
			"many distinct tags.",
			func(s *sample) map[string]uint64 { return s.leftOut }),
		gauge("lmcache_mp_event_bus_queue_depth",
			"Length of the queue of LMCache's event bus. Always 0 in kvctrl; use kvctrl_coordinator_outbox_bytes "+
				"instead.", none),
		gauge("lmcache_mp_event_bus_drain_lag_seconds",
			"Processing delay of LMCache's event bus. Always 0 in kvctrl; use "+
				"kvctrl_coordinator_outbox_waiting_seconds instead.",
			none),
	}
}

// targetInfo is what OpenTelemetry says of a process.
func (s *Server) targetInfo() family {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	_, port, err := net.SplitHostPort(s.opts.Addr)
	if err != nil {
		port = "9300"
	}
	return family{Name: "target_info", Help: "OpenTelemetry resource attributes of this process, as labels. The " +
		"value is always 1.", Kind: scrape.Gauge,
		Labels: []string{"service_instance_id", "service_name"},
		Values: func(_ *sample, emit func(float64, ...string)) {
			emit(1, net.JoinHostPort(host, port), "lmcache-mp-coordinator")
		}}
}
