package httpapi

import (
	"context"
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// registerWith registers a worker whose CPU cache holds the given keys.
func (r *rig) registerWith(instance string, rank int64, keys ...lmcache.Key) {
	r.register(instance, rank)
	r.admit(instance, rank, registry.CPULocation, keys...)
}

// numberedEvents identifies cache events of a worker's CPU cache by the sequence number of the first.
type numberedEvents struct {
	instance       string
	rank, firstSeq int64
}

func (r *rig) admitNumbered(events numberedEvents, keys ...lmcache.Key) {
	r.t.Helper()
	r.applyNumbered(events, keys, make(registry.Bitmap, (len(keys)+7)/8))
}

func (r *rig) evictNumbered(events numberedEvents, keys ...lmcache.Key) {
	r.t.Helper()
	evictAll := make(registry.Bitmap, (len(keys)+7)/8)
	for i := range keys {
		evictAll[i/8] |= 1 << (i % 8)
	}
	r.applyNumbered(events, keys, evictAll)
}

func (r *rig) applyNumbered(events numberedEvents, keys []lmcache.Key, evict registry.Bitmap) {
	r.t.Helper()
	worker := registry.WorkerRef{Instance: events.instance, Worker: events.rank}
	ops := registry.Ops{
		Stream: registry.StreamRef{WorkerRef: worker, Location: registry.CPULocation},
		First:  events.firstSeq, Numbered: true, Evict: evict, At: registeredAt,
	}
	for _, k := range keys {
		ops.Keys = append(ops.Keys, registry.Key(k))
	}
	if res := r.state.Registry().ApplyOps(ops); res.Unknown || res.Rejected != "" {
		r.t.Fatalf("got result %+v, want the events to be applied", res)
	}
}

// makeSuspect reports a heartbeat of an instance's first rank, and then two minutes of silence.
func (r *rig) makeSuspect(instance string) {
	worker := registry.WorkerRef{Instance: instance}
	heard := registry.LastSeen{WorkerRef: worker, Any: registeredAt, Heartbeat: registeredAt}
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: registeredAt,
		LastSeen: []registry.LastSeen{heard}})
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: registeredAt + 2*60_000_000})
}

// expire makes the leader expire a worker, ten seconds after it registered.
func (r *rig) expire(instance string, worker int64) {
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: registeredAt + 10_000_000,
		Expired: []registry.WorkerRef{{Instance: instance, Worker: worker}}})
}

// diagnosisCase is a fleet, a request, and the expected diagnosis.
type diagnosisCase struct {
	name string
	// autoChunkSizes, if set, replaces the fixed profile builtin@0 with detection at these chunk sizes.
	autoChunkSizes []int
	// setUp builds the fleet. It receives the prompt's keys under builtin@0: two full chunks and a partial one.
	setUp func(r *rig, keys []lmcache.Key)

	tokens   []int64 // of the request; the default is the whole prompt
	instance string  // the instance that the request asks for, if any

	wantReasons []string // the codes, in order
	wantMiss    string   // the miss code of a lookup, or "" for a hit
	wantText    string   // a substring of the reasons
}

// unrelatedKey and the keys after it belong to no prompt of these tests.
const unrelatedKey lmcache.Key = 7

// hitCases returns the cases in which a lookup finds at least a part of the prompt.
func hitCases(prompt []int64) []diagnosisCase {
	return []diagnosisCase{
		{
			name: "hit",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
			},
			wantReasons: []string{"hit"},
			wantText:    `instance "a" holds the first 600 of 600 tokens in LocalCPUBackend`,
		},
		{
			name: "tail_missing",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys[:2]...)
			},
			wantReasons: []string{"hit", "tail_missing"},
			wantText:    "only the last 88 tokens",
		},
		{
			name: "prefix_only",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys[0])
			},
			wantReasons: []string{"prefix_only", "hit"},
			wantText:    `instance "a" does not hold chunk 2 of 2 (tokens 256 to 511)`,
		},
		{
			name: "rest_evicted",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admitNumbered(numberedEvents{instance: "a"}, keys...)
				r.evictNumbered(numberedEvents{instance: "a", firstSeq: 3}, keys[1:]...)
			},
			wantReasons: []string{"rest_evicted", "hit"},
			wantText:    "chunk 2 of 2 (tokens 256 to 511) was stored, but its last holder has evicted it",
		},
		{
			name: "events_missing, keys_unknown: another engine may hold the rest",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys[0])
				r.registerWith("unseen", 0, unrelatedKey)
				for _, uptime := range []time.Duration{0, time.Minute} {
					r.s.opts.Reports.Receive(registry.WorkerRef{Instance: "unseen"}, pluginwire.Report{
						UptimeMs: uptime.Milliseconds(), Events: map[string]int64{registry.CPULocation: 2},
						ChunkSize: 256, ProbeKey: uint64(unrelatedKey),
					})
				}
			},
			wantReasons: []string{"prefix_only", "hit", "events_missing", "keys_unknown"},
			wantText:    "engine unseen: its hashes match no profile",
		},
		{
			name: "compressed_prompts",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 1, keys...)
				r.markPrompt("a", registry.MarkCompressed, prompt, registry.EvictionsPerCompression)
			},
			wantReasons: []string{"hit", "compressed_prompts"},
			wantText:    `compressed on "a"`,
		},
		{
			name: "worker_suspect",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.makeSuspect("a")
			},
			wantReasons: []string{"hit", "worker_suspect"},
			wantText:    "no heartbeat or event",
		},
		{
			name: "stream_lossy: a hit",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				disk := registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"},
					Location: "LocalDiskBackend"}, Numbered: true, At: registeredAt}
				for i, k := range keys {
					disk.First = int64(2 * i) // Every second event is lost.
					disk.Keys = []registry.Key{registry.Key(k)}
					r.state.Registry().ApplyOps(disk)
				}
			},
			wantReasons: []string{"hit", "stream_lossy"},
			wantText: "engine a: a full sync cannot repair the index; events were lost for " +
				"LocalDiskBackend, so lookups miss some of its chunks",
		},
		{
			name:           "mixed_profiles",
			autoChunkSizes: []int{256},
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.registerWith("b", 0, chain(r.t, "sha256_cbor@seed=0", prompt)...)
			},
			wantReasons: []string{"hit", "mixed_profiles"},
			wantText:    "builtin@0 with chunks of 256, sha256_cbor@seed=0 with chunks of 256",
		},
		{
			name: "worker_suspect: a longer hit is listed last",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.makeSuspect("a")
				r.registerWith("b", 0, keys[0])
			},
			wantReasons: []string{"hit", "worker_suspect"},
			wantText:    `instance "a" holds the first 600`,
		},
		{
			name:           "hit: less than a chunk of another size that is tried",
			autoChunkSizes: []int{256, 512},
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys[0])
			},
			tokens:      prompt[:256],
			wantReasons: []string{"hit"},
			wantText:    "the first 256 of 256 tokens in LocalCPUBackend, found by builtin@0 with chunks of 256",
		},
		{
			name:           "hit: less than a chunk, under a profile that is not in use",
			autoChunkSizes: []int{256},
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, chain(r.t, "sha256_cbor@seed=0", prompt[:50])...)
			},
			tokens:      prompt[:50],
			wantReasons: []string{"hit"},
			wantText:    "the first 50 of 50 tokens",
		},
		{
			name: "ranks_incomplete: behind a prefix that all hold",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.register("a", 1)
				r.admit("a", 0, registry.CPULocation, keys[:2]...)
				r.admit("a", 1, registry.CPULocation, keys[0])
			},
			wantReasons: []string{"prefix_only", "hit", "ranks_incomplete"},
			wantText:    `chunk 2 is held by rank 0 of instance "a" but not by rank 1`,
		},
	}
}

// notCachedCases returns the misses that are due to the prompt, its hash profile or the contents of the caches.
func notCachedCases(prompt []int64) []diagnosisCase {
	return []diagnosisCase{
		{
			name: "short_prompt",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
			},
			tokens:      prompt[:255],
			wantReasons: []string{"short_prompt"},
			wantMiss:    "short_prompt",
			wantText:    "255 tokens, fewer than the chunk size of 256",
		},
		{
			name: "short_prompt: stored in smaller chunks",
			setUp: func(r *rig, keys []lmcache.Key) {
				p, err := lmcache.ParseProfile("builtin@0")
				testutil.Must(r.t, err)
				r.registerWith("a", 0, p.Chain(prompt[:128], 64, false)...)
			},
			tokens:      prompt[:255],
			wantReasons: []string{"short_prompt", "profile_mismatch"},
			wantMiss:    "short_prompt",
			wantText:    "the first 128 of 255",
		},
		{
			name: "profile_mismatch: wrong fixed profile",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, chain(r.t, "builtin@seed=0", prompt)...)
			},
			wantReasons: []string{"profile_mismatch"},
			wantMiss:    "unknown_profile",
			wantText:    "--hash builtin@seed=0 --chunk-size 256",
		},
		{
			name:           "profile_mismatch: another chunk size",
			autoChunkSizes: []int{256},
			setUp: func(r *rig, keys []lmcache.Key) {
				p, err := lmcache.ParseProfile("builtin@0")
				testutil.Must(r.t, err)
				r.registerWith("a", 0, p.Chain(prompt, 64, false)...)
			},
			wantReasons: []string{"profile_mismatch"},
			wantMiss:    "unknown_profile",
			wantText:    "the first 576 of 600 tokens under builtin@0 with chunks of 64",
		},
		{
			name: "ranks_incomplete",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.register("a", 1)
				r.admit("a", 0, registry.CPULocation, keys...)
				r.admit("a", 1, registry.CPULocation, unrelatedKey)
			},
			wantReasons: []string{"ranks_incomplete"},
			wantMiss:    "unknown_profile",
			wantText:    `chunk 1 is held by rank 0 of instance "a" but not by rank 1`,
		},
		{
			name: "ranks_incomplete: one that has evicted all it stored",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.register("a", 1)
				r.admit("a", 0, registry.CPULocation, keys...)
				r.admitNumbered(numberedEvents{instance: "a", rank: 1, firstSeq: 0}, keys...)
				r.evictNumbered(numberedEvents{instance: "a", rank: 1, firstSeq: 3}, keys...)
			},
			wantReasons: []string{"ranks_incomplete"},
			wantMiss:    "unknown_profile",
			wantText:    `chunk 1 is held by rank 0 of instance "a" but not by rank 1`,
		},
		{
			name: "held_elsewhere",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, unrelatedKey)
				r.registerWith("b", 0, keys...)
			},
			instance:    "a",
			wantReasons: []string{"held_elsewhere"},
			wantMiss:    "not_stored",
			wantText:    `the prompt's first chunk is at "b", not at instance "a"`,
		},
		{
			name: "first_chunk_missing",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys[1:]...)
			},
			wantReasons: []string{"first_chunk_missing"},
			wantMiss:    "unknown_profile",
			wantText: `worker "a"/0 holds 2 chunks of ` +
				`the prompt in LocalCPUBackend (under builtin@0 with chunks of 256), from chunk 2 on`,
		},
		{
			name: "all_evicted",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admitNumbered(numberedEvents{instance: "a", firstSeq: 0}, keys...)
				r.evictNumbered(numberedEvents{instance: "a", firstSeq: 3}, keys...)
			},
			wantReasons: []string{"all_evicted"},
			wantMiss:    "all_evicted",
			wantText:    "stored (under builtin@0 with chunks of 256)",
		},
		{
			name: "all_evicted: stored again, and lost with the process",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admitNumbered(numberedEvents{instance: "a", firstSeq: 0}, keys...)
				r.evictNumbered(numberedEvents{instance: "a", firstSeq: 3}, keys...)
				r.admitNumbered(numberedEvents{instance: "a", firstSeq: 6}, keys...)
				r.register("b", 0)
				r.expire("a", 0)
			},
			wantReasons: []string{"not_stored", "worker_expired"},
			wantMiss:    "worker_expired",
		},
		{
			name:           "unknown_profile",
			autoChunkSizes: []int{256},
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, unrelatedKey, unrelatedKey+1, unrelatedKey+2)
			},
			wantReasons: []string{"unknown_profile", "not_stored"},
			wantMiss:    "unknown_profile",
			wantText:    `at "a" yet (3 chunks)`,
		},
		{
			name: "not_stored",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, chain(r.t, "builtin@0", counting(90_000, 256))...)
				r.post("/lookup", lookupBody(counting(90_000, 256), ""))
			},
			wantReasons: []string{"not_stored"},
			wantMiss:    "not_stored",
			wantText:    "other prompts take up 1 chunk on 1 worker",
		},
		{
			name: "not_stored ranks first once the hash has found chunks on any engine",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, chain(r.t, "builtin@0", counting(90_000, 256))...)
				r.post("/lookup", lookupBody(counting(90_000, 256), ""))
				r.registerWith("b", 0, unrelatedKey, unrelatedKey+1, unrelatedKey+2)
			},
			wantReasons: []string{"not_stored", "unknown_profile"},
			wantMiss:    "not_stored",
		},
		{
			name:        "not_stored: empty fleet",
			setUp:       func(r *rig, keys []lmcache.Key) { r.register("a", 0) },
			wantReasons: []string{"not_stored"},
			wantMiss:    "not_stored",
			wantText:    "nothing is stored at all",
		},
		{
			name:        "not_stored: events go to the wrong port",
			setUp:       func(r *rig, _ []lmcache.Key) { r.register("a", 0) },
			wantReasons: []string{"not_stored"},
			wantMiss:    "not_stored",
			wantText:    "controller_pull_url",
		},
	}
}

// absentWorkerCases returns the misses that are due to workers that have left or never registered.
func absentWorkerCases(prompt []int64) []diagnosisCase {
	return []diagnosisCase{
		{
			name: "unknown_instance",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
			},
			instance:    "x",
			wantReasons: []string{"unknown_instance"},
			wantMiss:    "not_stored",
			wantText:    `"x"`,
		},
		{
			name:        "no_workers",
			setUp:       func(*rig, []lmcache.Key) {},
			wantReasons: []string{"no_workers"},
			wantMiss:    "no_workers",
		},
		{
			name: "worker_expired",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.register("b", 0)
				r.expire("a", 0)
			},
			wantReasons: []string{"not_stored", "worker_expired"},
			wantMiss:    "worker_expired",
			wantText: `worker "a"/0 expired at ` +
				`2023-11-14T22:13:30Z after it stopped sending messages; it held 3 chunks and has not registered again`,
		},
		{
			name: "worker_expired: more than are listed",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				for rank := range int64(9) {
					r.registerWith("b", rank, keys...)
					r.expire("b", rank)
				}
			},
			wantReasons: []string{"not_stored", "worker_expired", "worker_expired", "worker_expired"},
			wantMiss:    "worker_expired",
		},
		{
			name: "worker_expired: no workers remain",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.expire("a", 0)
			},
			wantReasons: []string{"worker_expired", "no_workers"},
			wantMiss:    "worker_expired",
		},
		{
			name: "worker_expired: the instance asked for",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.register("b", 0)
				r.expire("a", 0)
			},
			instance:    "a",
			wantReasons: []string{"worker_expired", "unknown_instance"},
			wantMiss:    "worker_expired",
		},
		{
			name: "worker_expired: registered again",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.expire("a", 0)
				r.register("a", 0)
			},
			wantReasons: []string{"not_stored", "worker_expired"},
			wantMiss:    "not_stored",
			wantText:    "now holds 0 after registering again",
		},
		{
			name: "worker_deregistered",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.registerWith("a", 0, keys...)
				r.register("b", 0)
				r.state.Registry().Deregister(registry.WorkerRef{Instance: "a"}, registeredAt)
			},
			wantReasons: []string{"not_stored", "worker_deregistered"},
			wantMiss:    "not_stored",
			wantText:    `worker "a"/0 deregistered at 2023-11-14T22:13:20Z`,
		},
		{
			name:           "unknown_profile: a worker keeps storing after it has expired",
			autoChunkSizes: []int{256},
			setUp: func(r *rig, keys []lmcache.Key) {
				ref := registry.WorkerRef{Instance: "a"}
				r.registerWith("a", 0, chain(r.t, "builtin@int=1234567", prompt)...)
				r.expire("a", 0)
				r.state.Registry().Register(registry.Registration{WorkerRef: ref, IP: "1.2.3.4", Port: 1,
					At: registeredAt + 20_000_000, ByHeartbeat: true})
				r.admit("a", 0, registry.CPULocation, chain(r.t, "builtin@int=1234567", counting(10_000, 600))...)
			},
			wantReasons: []string{"syncing", "unknown_profile", "not_stored", "worker_expired"},
			wantMiss:    "syncing",
		},
	}
}

// unreliableIndexCases returns the misses for which the index may be out of date.
func unreliableIndexCases() []diagnosisCase {
	return []diagnosisCase{
		{
			name: "stale_replica",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
					return cluster.Freshness{Index: 7, Staleness: 90 * time.Second}, nil
				}
			},
			wantReasons: []string{"stale_replica", "not_stored"},
			wantMiss:    "not_stored",
			wantText:    "up to 1m30s old",
		},
		{
			name: "stale_replica: unknown staleness",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
					return cluster.Freshness{Index: 7, Staleness: cluster.StalenessUnknown}, nil
				}
			},
			wantReasons: []string{"stale_replica", "no_workers"},
			wantMiss:    "no_workers",
			wantText:    "since it started",
		},
		{
			name: "syncing: requested",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.state.Registry().Register(registry.Registration{Instance: "a",
					IP: "1.2.3.4", Port: 1, At: registeredAt, ByHeartbeat: true})
			},
			wantReasons: []string{"syncing", "not_stored"},
			wantMiss:    "syncing",
			wantText:    "engine a: a full sync is pending or in progress",
		},
		{
			name: "syncing: in progress",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.state.Registry().SyncStart(
					registry.SyncStart{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"},
						Location: registry.CPULocation}, SyncID: "s", TotalKeys: 9, BatchCount: 1, At: registeredAt})
			},
			wantReasons: []string{"syncing", "not_stored"},
			wantMiss:    "syncing",
			wantText:    "engine a: a full sync is pending or in progress",
		},
		{
			name: "unrepaired",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admitNumbered(numberedEvents{instance: "a", firstSeq: 0}, unrelatedKey)
				r.admitNumbered(numberedEvents{instance: "a", firstSeq: 5}, unrelatedKey+1)
			},
			wantReasons: []string{"unrepaired", "unknown_profile", "not_stored"},
			wantMiss:    "unrepaired",
			wantText: "engine a: a full sync cannot be requested, because none of its heartbeats has arrived; " +
				"events were lost for LocalCPUBackend",
		},
		{
			name: "worker_unregistered",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.admitNumbered(numberedEvents{instance: "a", firstSeq: 41}, unrelatedKey)
			},
			wantReasons: []string{"worker_unregistered", "unknown_profile", "not_stored"},
			wantMiss:    "worker_unregistered",
			wantText:    "engine a: not registered",
		},
		{
			name: "same_instance_id",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				for i := range int64(6) { // Two engines on different ports take turns, once a second.
					r.state.Registry().Register(registry.Registration{Instance: "a",
						IP: "1.2.3.4", Port: i % 2, At: registeredAt + registry.Micros(i)*1_000_000, ByHeartbeat: true})
				}
			},
			wantReasons: []string{"same_instance_id", "not_stored"},
			wantMiss:    "same_instance_id",
			wantText:    "another engine at 1.2.3.4:0 has the same instance id",
		},
		{
			name: "stream_lossy",
			setUp: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				disk := registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"},
					Location: "LocalDiskBackend"}, Numbered: true, At: registeredAt}
				for _, n := range []int64{0, 5} { // The events in between are lost.
					disk.First = n
					disk.Keys = []registry.Key{registry.Key(n)}
					r.state.Registry().ApplyOps(disk)
				}
			},
			wantReasons: []string{"unknown_profile", "not_stored", "stream_lossy"},
			wantMiss:    "unknown_profile",
			wantText:    "events were lost for LocalDiskBackend",
		},
	}
}

// TestDiagnose_EachReason sets up a fleet for every reason, and checks the diagnosis and the lookup's miss code.
func TestDiagnose_EachReason(t *testing.T) {
	prompt := counting(0, 600)
	cases := slices.Concat(hitCases(prompt), notCachedCases(prompt), absentWorkerCases(prompt), unreliableIndexCases())
	tested := map[string]bool{"other_scope": true, "scope_ignored": true} // by TestScope_Diagnosis
	for _, tt := range cases {
		t.Run(tt.name, func(t *testing.T) {
			r := newRig(t, func(o *Options) {
				o.Now = func() time.Time { return time.UnixMicro(registeredAt).Add(time.Minute) }
				if tt.autoChunkSizes != nil {
					auto := promptkeys.Options{Profile: promptkeys.Auto, ChunkSizes: tt.autoChunkSizes}
					f, err := promptkeys.New(auto)
					testutil.Must(t, err)
					o.Finder = f
				}
			})
			tt.setUp(r, chain(t, "builtin@0", prompt))
			tokens := tt.tokens
			if tokens == nil {
				tokens = prompt
			}

			d := r.diagnose(tokens, tt.instance)
			for _, code := range codesOfReasons(d) {
				tested[code] = true
			}
			if got := codesOfReasons(d); !slices.Equal(got, tt.wantReasons) {
				t.Errorf("got reasons %q, want %q; details: %+v", got, tt.wantReasons, d.Reasons)
			}
			reasons, err := json.Marshal(d.Reasons)
			testutil.Must(t, err)
			wantContains(t, "reasons", strings.ReplaceAll(string(reasons), `\"`, `"`), tt.wantText)
			wantEqual(t, rest.HeaderMiss, r.miss(tokens, tt.instance), tt.wantMiss)
		})
	}
	checkReasonsAreDocumented(t, tested)
}

// checkReasonsAreDocumented checks that the tested reasons are those of the OpenAPI document, and that the manual has a
// row for each. It removes the documented reasons from the map.
func checkReasonsAreDocumented(t *testing.T, tested map[string]bool) {
	t.Helper()
	var schemas struct{ Why struct{ Enum []string } }
	testutil.Must(t, json.Unmarshal(responseSchemas, &schemas))
	page, err := os.ReadFile("../docs/reference/codes.md")
	testutil.Must(t, err)
	for _, code := range schemas.Why.Enum {
		if code == "random_seed" { // Only older replicas report it.
			continue
		}
		if !tested[code] {
			t.Errorf("got no test case for the reason %s, want one", code)
		}
		if !strings.Contains(string(page), "`"+code+"`") {
			t.Errorf("got no row for %s in docs/reference/codes.md, want one", code)
		}
		delete(tested, code)
	}
	if len(tested) > 0 {
		t.Errorf("got the undocumented reasons %v, want them in /openapi.json", tested)
	}
}
