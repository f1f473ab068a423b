package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/internal/diagnose"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// diagnose returns the response of /diagnose. An empty instance selects all.
func (r *rig) diagnose(tokens []int64, instance string) Diagnosis {
	r.t.Helper()
	more := ""
	if instance != "" {
		more = fmt.Sprintf(`,"instance_id":%q`, instance)
	}
	w := r.post("/diagnose", lookupBody(tokens, more))
	var d Diagnosis
	mustDecode(r.t, w, 200, &d)
	return d
}

func codesOfReasons(d Diagnosis) []string {
	var codes []string
	for _, r := range d.Reasons {
		codes = append(codes, r.Code)
	}
	return codes
}

// miss returns a lookup's X-Kvctrl-Miss header, which is empty for a hit. It checks that the body has the same code, or
// unknown_instance if the instance is not registered.
func (r *rig) miss(tokens []int64, instance string) string {
	r.t.Helper()
	more := ""
	if instance != "" {
		more = fmt.Sprintf(`,"instance_id":%q`, instance)
	}
	w := r.post("/lookup", lookupBody(tokens, more))
	miss := w.Header().Get(rest.HeaderMiss)
	want := miss
	if miss != "" && instance != "" && !r.state.Registry().Registered(instance) {
		want = "unknown_instance"
	}
	var body struct{ Miss string }
	mustDecode(r.t, w, 200, &body)
	wantEqual(r.t, "miss code in the body", body.Miss, want)
	return miss
}

const day = 1_700_000_000_250_000 // the time of rig.register, in microseconds

// ops admits or evicts keys, with sequence numbers that start at first.
func (r *rig) ops(instance string, worker, first int64, evict bool, keys ...lmcache.Key) {
	r.t.Helper()
	o := registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: instance, Worker: worker},
		Location: "LocalCPUBackend"}, First: first, Numbered: true, At: day}
	for i, k := range keys {
		o.Keys = append(o.Keys, registry.Key(k))
		if i%8 == 0 {
			o.Evict = append(o.Evict, 0)
		}
		if evict {
			o.Evict[i/8] |= 1 << (i % 8)
		}
	}
	if res := r.state.Registry().ApplyOps(o); res.Unknown || res.Refused != "" {
		r.t.Fatalf("got result %+v, want the events to be applied", res)
	}
}

// expire makes the leader expire a worker, ten seconds after it registered.
func (r *rig) expire(instance string, worker int64) {
	r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day + 10_000_000,
		Expired: []registry.WorkerRef{{Instance: instance, Worker: worker}}})
}

// TestDiagnose_EachReason sets up a fleet for every reason, and checks the diagnosis and the lookup's miss code.
func TestDiagnose_EachReason(t *testing.T) {
	prompt := counting(0, 600)
	provoked := map[string]bool{}
	auto := func(sizes ...int) func(*Options) {
		return func(o *Options) {
			f, err := promptkeys.New(promptkeys.Options{Profile: promptkeys.Auto, ChunkSizes: sizes})
			if err != nil {
				panic(err)
			}
			o.Finder = f
		}
	}
	const cpu = "LocalCPUBackend"
	for _, tt := range []struct {
		name     string
		options  func(*Options)
		fleet    func(r *rig, keys []lmcache.Key)
		tokens   []int64
		instance string
		want     []string
		miss     string // "" for a hit
		words    string
	}{
		{name: "hit", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
		}, want: []string{"hit"}, words: `instance "a" holds the first 600 of 600 tokens in LocalCPUBackend`},
		{name: "tail_missing", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys[:2]...)
		}, want: []string{"hit", "tail_missing"}, words: "only the last 88 tokens"},
		{name: "prefix_only", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys[0])
		}, want: []string{"hit", "prefix_only"}, words: `instance "a" does not hold chunk 2 of 2 (tokens 256 to 511)`},
		{name: "compressed_prompts", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 1)
			r.admit("a", 1, cpu, keys...)
			r.markPrompt("a", registry.MarkCompressed, prompt, registry.EvictionsPerCompression)
		}, want: []string{"hit", "compressed_prompts"}, words: `compressed on "a"`},
		{name: "worker_suspect", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day,
				Heard: []registry.Heard{{WorkerRef: registry.WorkerRef{Instance: "a"}, Any: day, Heartbeat: day}}})
			r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day + 2*60_000_000})
		}, want: []string{"hit", "worker_suspect"}, words: "no heartbeat or event"},
		{name: "stream_lossy: a hit", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			disk := registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"},
				Location: "LocalDiskBackend"}, Numbered: true, At: day}
			for i, k := range keys {
				disk.First, disk.Keys = int64(2*i), []registry.Key{registry.Key(k)}
				r.state.Registry().ApplyOps(disk)
			}
		}, want: []string{"hit", "stream_lossy"},
			words: "engine a: a full sync cannot repair the index; events were lost for " +
				"LocalDiskBackend, so lookups miss some of its chunks"},
		{name: "mixed_profiles", options: auto(256), fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.register("b", 0)
			r.admit("b", 0, cpu, chain(r.t, "sha256_cbor@seed=0", prompt)...)
		}, want: []string{"hit", "mixed_profiles"},
			words: "builtin@0 with chunks of 256, sha256_cbor@seed=0 with chunks of 256"},
		{name: "short_prompt", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
		}, tokens: prompt[:255], want: []string{"short_prompt"}, miss: "short_prompt",
			words: "255 tokens, fewer than the chunk size of 256"},
		{name: "short_prompt: stored in smaller chunks", fleet: func(r *rig, keys []lmcache.Key) {
			p, err := lmcache.ParseProfile("builtin@0")
			must(r.t, err)
			r.register("a", 0)
			r.admit("a", 0, cpu, p.Chain(prompt[:128], 64, false)...)
		}, tokens: prompt[:255], want: []string{"short_prompt", "profile_mismatch"}, miss: "short_prompt",
			words: "the first 128 of 255"},
		{name: "worker_suspect: a longer hit is listed last", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day,
				Heard: []registry.Heard{{WorkerRef: registry.WorkerRef{Instance: "a"}, Any: day, Heartbeat: day}}})
			r.state.Registry().ApplyLivenessReport(registry.LivenessReport{At: day + 2*60_000_000})
			r.register("b", 0)
			r.admit("b", 0, cpu, keys[0])
		}, want: []string{"hit", "worker_suspect"}, words: `instance "a" holds the first 600`},
		{name: "unknown_instance", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
		}, instance: "x", want: []string{"unknown_instance"}, miss: "not_stored", words: `"x"`},
		{name: "no_workers", fleet: func(*rig, []lmcache.Key) {}, want: []string{"no_workers"}, miss: "no_workers"},
		{name: "hit: less than a chunk of another size that is tried", options: auto(256, 512), tokens: prompt[:256],
			fleet: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admit("a", 0, cpu, keys[0])
			}, want: []string{"hit"},
			words: "the first 256 of 256 tokens in LocalCPUBackend, found by builtin@0 with chunks of 256"},
		{name: "hit: less than a chunk, under a profile that is not in use", options: auto(256), tokens: prompt[:50],
			fleet: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admit("a", 0, cpu, chain(r.t, "sha256_cbor@seed=0", prompt[:50])...)
			}, want: []string{"hit"}, words: "the first 50 of 50 tokens"},
		{name: "stale_replica", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
				return cluster.Freshness{Index: 7, Staleness: 90 * time.Second}, nil
			}
		}, want: []string{"stale_replica", "not_stored"}, miss: "not_stored", words: "up to 1m30s old"},
		{name: "stale_replica: unknown staleness", fleet: func(r *rig, keys []lmcache.Key) {
			r.node.read = func(context.Context, cluster.Read) (cluster.Freshness, error) {
				return cluster.Freshness{Index: 7, Staleness: cluster.StalenessUnknown}, nil
			}
		}, want: []string{"stale_replica", "no_workers"}, miss: "no_workers", words: "since it started"},
		{name: "profile_mismatch: wrong fixed profile", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, chain(r.t, "builtin@seed=0", prompt)...)
		}, want: []string{"profile_mismatch"}, miss: "unknown_profile",
			words: "--hash builtin@seed=0 --chunk-size 256"},
		{name: "profile_mismatch: another chunk size", options: auto(256), fleet: func(r *rig, keys []lmcache.Key) {
			p, err := lmcache.ParseProfile("builtin@0")
			must(r.t, err)
			r.register("a", 0)
			r.admit("a", 0, cpu, p.Chain(prompt, 64, false)...)
		}, want: []string{"profile_mismatch"}, miss: "unknown_profile",
			words: "the first 576 of 600 tokens under builtin@0 with chunks of 64"},
		{name: "ranks_incomplete: behind a prefix that all hold", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.register("a", 1)
			r.admit("a", 0, cpu, keys[:2]...)
			r.admit("a", 1, cpu, keys[0])
		}, want: []string{"hit", "prefix_only", "ranks_incomplete"},
			words: `chunk 2 is held by rank 0 of instance "a" but not by rank 1`},
		{name: "ranks_incomplete", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.register("a", 1)
			r.admit("a", 0, cpu, keys...)
			r.admit("a", 1, cpu, 7)
		}, want: []string{"ranks_incomplete"}, miss: "unknown_profile",
			words: `chunk 1 is held by rank 0 of instance "a" but not by rank 1`},
		{name: "ranks_incomplete: one that has evicted all it stored", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.register("a", 1)
			r.admit("a", 0, cpu, keys...)
			r.ops("a", 1, 0, false, keys...)
			r.ops("a", 1, 3, true, keys...)
		}, want: []string{"ranks_incomplete"}, miss: "unknown_profile",
			words: `chunk 1 is held by rank 0 of instance "a" but not by rank 1`},
		{name: "held_elsewhere", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, 7)
			r.register("b", 0)
			r.admit("b", 0, cpu, keys...)
		}, instance: "a", want: []string{"held_elsewhere"}, miss: "not_stored",
			words: `the prompt's first chunk is at "b", not at instance "a"`},
		{name: "first_chunk_missing", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys[1:]...)
		}, want: []string{"first_chunk_missing"}, miss: "unknown_profile", words: `worker "a"/0 holds 2 chunks of ` +
			`the prompt in LocalCPUBackend (under builtin@0 with chunks of 256), from chunk 2 on`},
		{name: "all_evicted", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.ops("a", 0, 0, false, keys...)
			r.ops("a", 0, 3, true, keys...)
		}, want: []string{"all_evicted"}, miss: "all_evicted", words: "stored (under builtin@0 with chunks of 256)"},
		{name: "all_evicted: stored again, and lost with the process", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.ops("a", 0, 0, false, keys...)
			r.ops("a", 0, 3, true, keys...)
			r.ops("a", 0, 6, false, keys...)
			r.register("b", 0)
			r.expire("a", 0)
		}, want: []string{"worker_expired", "not_stored"}, miss: "worker_expired"},
		{name: "worker_expired", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.register("b", 0)
			r.expire("a", 0)
		}, want: []string{"worker_expired", "not_stored"}, miss: "worker_expired", words: `worker "a"/0 expired at ` +
			`2023-11-14T22:13:30Z after it stopped sending messages; it held 3 chunks and has not registered again`},
		{name: "worker_expired: more than are listed", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			for rank := range int64(9) {
				r.register("b", rank)
				r.admit("b", rank, cpu, keys...)
				r.expire("b", rank)
			}
		}, want: []string{"worker_expired", "worker_expired", "worker_expired", "not_stored"}, miss: "worker_expired"},
		{name: "worker_expired: no workers remain", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.expire("a", 0)
		}, want: []string{"worker_expired", "no_workers"}, miss: "worker_expired"},
		{name: "worker_expired: the instance asked for", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.register("b", 0)
			r.expire("a", 0)
		}, instance: "a", want: []string{"worker_expired", "unknown_instance"}, miss: "worker_expired"},
		{name: "worker_expired: registered again", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.expire("a", 0)
			r.register("a", 0)
		}, want: []string{"worker_expired", "not_stored"}, miss: "not_stored",
			words: "now holds 0 after registering again"},
		{name: "worker_deregistered", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, keys...)
			r.register("b", 0)
			r.state.Registry().Deregister(registry.WorkerRef{Instance: "a"}, day)
		}, want: []string{"worker_deregistered", "not_stored"}, miss: "not_stored",
			words: `worker "a"/0 deregistered at 2023-11-14T22:13:20Z`},
		{name: "unknown_profile: a worker keeps storing after it has expired", options: auto(256),
			fleet: func(r *rig, keys []lmcache.Key) {
				ref := registry.WorkerRef{Instance: "a"}
				r.register("a", 0)
				r.admit("a", 0, cpu, chain(r.t, "builtin@int=1234567", prompt)...)
				r.expire("a", 0)
				r.state.Registry().Register(registry.Registration{WorkerRef: ref, IP: "1.2.3.4", Port: 1,
					At: day + 20_000_000, ByHeartbeat: true})
				r.admit("a", 0, cpu, chain(r.t, "builtin@int=1234567", counting(10_000, 600))...)
			}, want: []string{"worker_expired", "syncing", "unknown_profile", "not_stored"}, miss: "syncing"},
		{name: "syncing: requested", fleet: func(r *rig, keys []lmcache.Key) {
			r.state.Registry().Register(registry.Registration{WorkerRef: registry.WorkerRef{Instance: "a"},
				IP: "1.2.3.4", Port: 1, At: day, ByHeartbeat: true})
		}, want: []string{"syncing", "not_stored"}, miss: "syncing",
			words: "engine a: a full sync is pending or in progress"},
		{name: "syncing: in progress", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.state.Registry().SyncStart(
				registry.SyncStart{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"},
					Location: cpu}, SyncID: "s", TotalKeys: 9, BatchCount: 1, At: day})
		}, want: []string{"syncing", "not_stored"}, miss: "syncing",
			words: "engine a: a full sync is pending or in progress"},
		{name: "unrepaired", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.ops("a", 0, 0, false, 7)
			r.ops("a", 0, 5, false, 8)
		}, want: []string{"unrepaired", "unknown_profile", "not_stored"}, miss: "unrepaired",
			words: "engine a: a full sync cannot be requested, because none of its heartbeats has arrived; " +
				"events were lost for LocalCPUBackend"},
		{name: "worker_unregistered", fleet: func(r *rig, keys []lmcache.Key) {
			r.state.Registry().RaiseLevel(registry.Level2)
			r.ops("a", 0, 41, false, 7)
		}, want: []string{"worker_unregistered", "unknown_profile", "not_stored"}, miss: "worker_unregistered",
			words: "engine a: not registered"},
		{name: "same_instance_id", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			for i := range int64(6) {
				r.state.Registry().Register(registry.Registration{WorkerRef: registry.WorkerRef{Instance: "a"},
					IP: "1.2.3.4", Port: i % 2, At: day + registry.Micros(i)*1_000_000, ByHeartbeat: true})
			}
		}, want: []string{"same_instance_id", "not_stored"}, miss: "same_instance_id",
			words: "another engine at 1.2.3.4:0 has the same instance id"},
		{name: "stream_lossy", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			disk := registry.Ops{Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"},
				Location: "LocalDiskBackend"}, Numbered: true, At: day}
			for _, n := range []int64{0, 5} {
				disk.First, disk.Keys = n, []registry.Key{registry.Key(n)}
				r.state.Registry().ApplyOps(disk)
			}
		}, want: []string{"unknown_profile", "not_stored", "stream_lossy"}, miss: "unknown_profile",
			words: "events were lost for LocalDiskBackend"},
		{name: "unknown_profile", options: auto(256), fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, 7, 8, 9)
		}, want: []string{"unknown_profile", "not_stored"}, miss: "unknown_profile", words: `at "a" yet (3 chunks)`},
		{name: "not_stored", fleet: func(r *rig, keys []lmcache.Key) {
			r.register("a", 0)
			r.admit("a", 0, cpu, chain(r.t, "builtin@0", counting(90_000, 256))...)
			r.post("/lookup", lookupBody(counting(90_000, 256), ""))
		}, want: []string{"not_stored"}, miss: "not_stored", words: "other prompts take up 1 chunk on 1 worker"},
		{name: "not_stored ranks first once the hash has found chunks on any engine",
			fleet: func(r *rig, keys []lmcache.Key) {
				r.register("a", 0)
				r.admit("a", 0, cpu, chain(r.t, "builtin@0", counting(90_000, 256))...)
				r.post("/lookup", lookupBody(counting(90_000, 256), ""))
				r.register("b", 0)
				r.admit("b", 0, cpu, 7, 8, 9)
			}, want: []string{"not_stored", "unknown_profile"}, miss: "not_stored"},
		{name: "not_stored: empty fleet", fleet: func(r *rig, keys []lmcache.Key) { r.register("a", 0) },
			want: []string{"not_stored"}, miss: "not_stored", words: "nothing is stored at all"},
		{name: "not_stored: events go to the wrong port", fleet: func(r *rig, _ []lmcache.Key) { r.register("a", 0) },
			want: []string{"not_stored"}, miss: "not_stored", words: "controller_pull_url"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			change := []func(*Options){func(o *Options) {
				o.Now = func() time.Time { return time.UnixMicro(day).Add(time.Minute) }
			}}
			if tt.options != nil {
				change = append(change, tt.options)
			}
			r := newRig(t, change...)
			tt.fleet(r, chain(t, "builtin@0", prompt))
			tokens := tt.tokens
			if tokens == nil {
				tokens = prompt
			}
			d := r.diagnose(tokens, tt.instance)
			for _, code := range codesOfReasons(d) {
				provoked[code] = true
			}
			if got := codesOfReasons(d); !slices.Equal(got, tt.want) {
				t.Errorf("got reasons %q, want %q; details: %+v", got, tt.want, d.Reasons)
			}
			reasons, err := json.Marshal(d.Reasons)
			must(t, err)
			wantContains(t, "reasons", strings.ReplaceAll(string(reasons), `\"`, `"`), tt.words)
			wantEqual(t, rest.HeaderMiss, r.miss(tokens, tt.instance), tt.miss)
		})
	}
	provoked["other_scope"], provoked["scope_ignored"] = true, true // by TestScope_Diagnosis
	var schemas struct{ Why struct{ Enum []string } }
	must(t, json.Unmarshal(responseSchemas, &schemas))
	page, err := os.ReadFile("../docs/reference/codes.md")
	must(t, err)
	for _, code := range schemas.Why.Enum {
		if code == "random_seed" { // Only older replicas report it.
			continue
		}
		if !provoked[code] {
			t.Errorf("got no test case for the reason %s, want one", code)
		}
		if !strings.Contains(string(page), "`"+code+"`") {
			t.Errorf("got no row for %s in docs/reference/codes.md, want one", code)
		}
		delete(provoked, code)
	}
	if len(provoked) > 0 {
		t.Errorf("got the undocumented reasons %v, want them in /openapi.json", provoked)
	}
}

func TestDiagnose_Response(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 600)
	keys := chain(t, "builtin@0", prompt)
	r.register("a", 0)
	r.admit("a", 0, "LocalCPUBackend", keys[0])
	r.admit("a", 0, "LocalDiskBackend", keys...)
	r.register("b", 0)
	r.admit("b", 0, "LocalCPUBackend", keys[0])
	want(t, r.post("/diagnose", lookupBody(prompt, "")), 200, `{"tokens":600,"profiles":[`+
		`{"profile":"builtin@0","chunk_size":256,"full_chunks":2,"hit_chunks":3,"tried":true,"in_use":true,`+
		`"instances":[`+
		`{"instance_id":"a","location":"LocalDiskBackend","tokens":600,"suspect":false,"lossy":false},`+
		`{"instance_id":"b","location":"LocalCPUBackend","tokens":256,"suspect":false,"lossy":false}]}],`+
		`"holders":[{"instance_id":"a","worker_id":0,"location":"LocalDiskBackend","profile":"builtin@0",`+
		`"chunk_size":256,"chunks":3,"prefix_chunks":3,"first_chunk":0},`+
		`{"instance_id":"a","worker_id":0,"location":"LocalCPUBackend","profile":"builtin@0","chunk_size":256,`+
		`"chunks":1,"prefix_chunks":1,"first_chunk":0},`+
		`{"instance_id":"b","worker_id":0,"location":"LocalCPUBackend","profile":"builtin@0","chunk_size":256,`+
		`"chunks":1,"prefix_chunks":1,"first_chunk":0}],`+
		`"reasons":[{"code":"hit","detail":"instance \"a\" holds the first 600 of 600 tokens in LocalDiskBackend, `+
		`found by builtin@0 with chunks of 256","advice":"No action needed: a lookup finds the prompt."}]}`)

	d := r.diagnose(prompt, "b")
	if len(d.Profiles) != 1 || len(d.Profiles[0].Instances) != 1 || d.Profiles[0].HitChunks != 1 {
		t.Errorf("got profiles %+v for instance b, want one profile with one instance and one chunk", d.Profiles)
	}
	wantEqual(t, "reasons for instance b", strings.Join(codesOfReasons(d), " "), "hit prefix_only")
}

func TestDiagnose_DoesNotAffectProfileDetection(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Finder = finder(t, promptkeys.Auto) })
	prompt := counting(0, 256)
	r.register("a", 0)
	r.admit("a", 0, "L", chain(t, "builtin@seed=123", prompt)...)
	for range 2 {
		if d := r.diagnose(prompt, ""); !slices.Equal(codesOfReasons(d), []string{"hit"}) || d.Profiles[0].InUse {
			t.Fatalf("got %+v, want a hit under a profile that is not in use", d)
		}
	}
	r.post("/lookup", lookupBody(prompt, ""))
	d := r.diagnose(prompt, "")
	if !d.Profiles[0].InUse || d.Profiles[0].Profile != "builtin@seed=123" || !d.Profiles[0].Tried {
		t.Errorf("got profile %+v after a lookup, want builtin@seed=123 in use", d.Profiles[0])
	}
}

// TestDiagnose_TokensBeyond64Bits tests token IDs that only Python's builtin hash accepts.
func TestDiagnose_TokensBeyond64Bits(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Finder = finder(t, promptkeys.Auto) })
	r.register("a", 0)
	r.admit("a", 0, "L", 7)
	w := r.post("/diagnose", `{"tokens":[`+strings.Repeat("1180591620717411303424,", 255)+`1]}`)
	var d Diagnosis
	mustDecode(t, w, 200, &d)
	wantEqual(t, "holders", len(d.Holders), 0)
	wantEqual(t, "first reason", d.Reasons[0].Code, "unknown_profile")
}

func TestDiagnose_BadBodies(t *testing.T) {
	r := newRig(t)
	for _, body := range []string{`{}`, `{"tokens":"x"}`, `{"tokens":[1],"instance_id":7}`, `[]`, `{`} {
		t.Run(body, func(t *testing.T) { wantResponse(t, r.post("/diagnose", body), 422) })
	}
	wantResponse(t, r.post("/diagnose", `{"tokens":[],"instance_id":null}`), 200)
}

func TestDiagnose_LimitsScannedChunks(t *testing.T) {
	const maxFollowed = 4096 // equals maxChunksScanned in promptkeys
	f, err := promptkeys.New(promptkeys.Options{Profile: "builtin@0", ChunkSizes: []int{1}})
	must(t, err)
	r := newRig(t, func(o *Options) { o.Finder = f })
	prompt := counting(0, maxFollowed+10)
	p, err := lmcache.ParseProfile("builtin@0")
	must(t, err)
	r.register("a", 0)
	r.admit("a", 0, "L", p.Chain(prompt, 1, true)...)
	d := r.diagnose(prompt, "")
	wantEqual(t, "chunks in the holder's prefix", d.Holders[0].Prefix, maxFollowed)
	wantEqual(t, "chunks hit", d.Profiles[0].HitChunks, len(prompt))
}

// BenchmarkDiagnose measures the diagnosis of a miss in a fleet of a hundred instances at
// which nothing has been found.
func BenchmarkDiagnose(b *testing.B) {
	r := newRig(b, func(o *Options) { o.Finder = finder(b, promptkeys.Auto) })
	for i := range 100 {
		r.register(fmt.Sprint("i", i), 0)
		r.admit(fmt.Sprint("i", i), 0, "L", chain(b, "builtin@int=99", counting(1000*i, 25_600))...)
	}
	p := promptkeys.Prompt{Tokens: counting(100_000, 2048)}
	for b.Loop() {
		d := diagnose.Explain(r.s.opts.Finder, r.state.Registry(), p, 0, time.UnixMicro(day))
		if d.Reasons[0].Code != "unknown_profile" {
			b.Fatalf("got reasons %+v, want unknown_profile first", d.Reasons)
		}
	}
}

// TestDiagnose_LimitsConcurrency tests that a diagnosis is rejected while all slots are taken, and that each diagnosis
// releases its slot.
func TestDiagnose_LimitsConcurrency(t *testing.T) {
	r := newRig(t)
	for range maxDiagnoses {
		r.s.diagnosing <- struct{}{}
	}
	w := r.post("/diagnose", `{"tokens":[1]}`)
	wantResponse(t, w, 503, `"code":"busy"`)
	wantHeader(t, w, "Retry-After", "1")
	for range maxDiagnoses {
		<-r.s.diagnosing
	}
	for range maxDiagnoses + 1 {
		wantResponse(t, r.post("/diagnose", `{"tokens":[1]}`), 200)
	}
}
