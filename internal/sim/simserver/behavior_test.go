package simserver

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// The tests in this file run in virtual time, without sockets. A chunk has 4 tokens and 100 bytes.

// reportedBatch is an event batch as the coordinator receives it.
type reportedBatch struct {
	Instance string `json:"instance_id"`
	Type     string `json:"event_type"`
	Tier     string
	Seq      int
	Dropped  int     `json:"dropped_events"`
	Time     float64 `json:"ts"`
	Entries  []struct {
		Key    json.RawMessage
		Tokens []int64 `json:"token_ids"`
	}
}

// virtualFleet is a started fleet whose coordinator records all event batches.
type virtualFleet struct {
	*Fleet
	t *testing.T

	mu        sync.Mutex
	batches   []reportedBatch
	withdrawn string // the server that GET /instances lists without an mq_port
}

// withFleet runs a test against two servers, a and b. Unless configure changes that, they have no L2 and are attached
// to each other from the start.
func withFleet(t *testing.T, configure func(i int, o *Options), test func(f *virtualFleet, a, b *Server)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &virtualFleet{t: t}
		var err error
		f.Fleet, err = NewFleet(FleetOptions{Servers: 2, Configure: configure, Server: Options{
			Coordinators:  []string{"http://coordinator"},
			Transport:     HandlerTransport(http.HandlerFunc(f.record)),
			ChunkSize:     4,
			ChunkBytes:    100,
			MemoryOnly:    true,
			PeerDiscovery: -1,
		}})
		if err != nil {
			t.Fatal(err)
		}
		if err := f.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		defer func() {
			if err := f.Stop(); err != nil {
				t.Error(err)
			}
		}()
		test(f, f.Server(0), f.Server(1))
	})
}

func (f *virtualFleet) record(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/instances" && r.Method == http.MethodGet {
		f.mu.Lock()
		defer f.mu.Unlock()
		ServeInstances(w, []string{"mp-0", "mp-1"}, func(id string) bool { return id == f.withdrawn })
	}
	if r.URL.Path != "/events" {
		return
	}
	var report struct{ Batches []reportedBatch }
	if err := json.NewDecoder(r.Body).Decode(&report); err != nil {
		f.t.Errorf("invalid report: %v", err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.batches = append(f.batches, report.Batches...)
}

// newBatches flushes a server's events and returns its batches since the previous call.
func (f *virtualFleet) newBatches(s *Server) []reportedBatch {
	s.Report(f.t.Context())
	f.mu.Lock()
	defer f.mu.Unlock()
	var batches []reportedBatch
	f.batches = slices.DeleteFunc(f.batches, func(b reportedBatch) bool {
		if b.Instance == s.ID() && b.Type != "config" {
			batches = append(batches, b)
		}
		return b.Instance == s.ID()
	})
	return batches
}

// wantEvents compares a server's new batches with a list such as "store l1 2, access l1 2". Each element is one batch:
// its event type, its tier and its number of entries.
func (f *virtualFleet) wantEvents(s *Server, want string) {
	f.t.Helper()
	var got []string
	for _, b := range f.newBatches(s) {
		got = append(got, fmt.Sprint(b.Type, " ", b.Tier, " ", len(b.Entries)))
	}
	f.want("events of "+s.ID(), strings.Join(got, ", "), want)
}

func (f *virtualFleet) want(what string, got, want any) {
	f.t.Helper()
	if !reflect.DeepEqual(got, want) {
		f.t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

func (f *virtualFleet) call(s *Server, method, path string, body any) map[string]any {
	f.t.Helper()
	req, err := http.NewRequest(method, "http://"+s.Addr()+path, bytes.NewReader(mustMarshal(f.t, body)))
	if err != nil {
		f.t.Fatal(err)
	}
	resp, err := f.RoundTrip(req)
	if err != nil {
		f.t.Fatal(err)
	}
	defer resp.Body.Close()
	var decoded map[string]any
	if err := json.NewDecoder(resp.Body).Decode(&decoded); err != nil {
		f.t.Fatal(err)
	}
	return decoded
}

func mustMarshal(t *testing.T, v any) []byte {
	t.Helper()
	data, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// prefetch submits a prefetch and returns a function that polls it. A poll returns "pending", "unknown", or the found
// and total keys, such as "2/3".
func (f *virtualFleet) prefetch(s *Server, model string, prompt []int64) (poll func() string) {
	f.t.Helper()
	job := f.call(s, "POST", "/cache/prefetches",
		map[string]any{"model_name": model, "world_size": s.opts.Ranks, "token_ids": prompt})
	return func() string {
		result := f.call(s, "GET", fmt.Sprint("/cache/prefetches/", job["request_id"]), nil)
		switch result["status"] {
		case "completed":
			return fmt.Sprint(result["found_keys"], "/", result["total_keys"])
		case "pending":
			return "pending"
		}
		return "unknown"
	}
}

// deleteFromL1 deletes a prompt and returns the counts of the response.
func (f *virtualFleet) deleteFromL1(s *Server, prompt []int64, force bool) string {
	f.t.Helper()
	var keys []json.RawMessage
	encoder := mpmodel.KeyEncoder{Ranks: s.opts.Ranks}
	for _, p := range s.engines[0].hash(prompt).Parts {
		keys = append(keys, encoder.Append(nil, p.Object))
	}
	result := f.call(s, "DELETE", "/cache/objects", map[string]any{"keys": keys, "tier": "l1", "force": force})
	return fmt.Sprint("deleted ", result["deleted"], ", skipped ", result["skipped"])
}

// wantStatus compares fields of GET /status, each named by a dotted path, with their printed values.
func (f *virtualFleet) wantStatus(s *Server, want map[string]string) {
	f.t.Helper()
	status := f.call(s, "GET", "/status", nil)
	for path, value := range want {
		var field any = status
		for name := range strings.SplitSeq(path, ".") {
			parent, _ := field.(map[string]any)
			field = parent[name]
		}
		f.want("status field "+path, fmt.Sprint(field), value)
	}
}

func TestLookup_CopyFromPeerIsReportedAndDeletedAfterTheRead(t *testing.T) {
	withFleet(t, nil, func(f *virtualFleet, a, b *Server) {
		a.Store(sequence(0, 8))
		f.wantEvents(a, "store l1 2")

		request := b.Lookup(sequence(0, 12))
		f.want("hit tokens", request.HitTokens, 8)
		f.wantEvents(a, "access l1 2")
		f.wantEvents(b, "store l1 2, access l1 2")
		for _, residency := range b.Contents() {
			f.want("residency while the request waits", residency, mpmodel.Residency{Temporary: true})
		}
		f.want("chunks while the request waits", len(b.Contents()), 2)

		f.want("stored tokens", request.Finish(), 4)
		f.wantEvents(b, "delete l1 2, store l1 1, access l1 3")
		f.want("tokens stored by a second Finish", request.Finish(), 0)
		f.want("prefix at b", b.Holds(sequence(0, 12)), 0)
	})
}

func TestLookup_CopyFromL2IsTemporaryUnlessRetained(t *testing.T) {
	configure := func(i int, o *Options) {
		o.MemoryOnly = false
		o.Peers = nil
		o.RetainLookups = i == 1
	}
	withFleet(t, configure, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 8)
		for _, s := range []*Server{a, b} {
			s.Store(prompt)
			s.Evict(prompt)
			f.want("stored tokens", s.Serve(prompt), 0)
		}
		f.want("L1 prefix with the default policy", a.HoldsInL1(prompt), 0)
		f.want("L1 prefix with the retain policy", b.HoldsInL1(prompt), 8)
	})
}

func TestLookup_StopsAtFirstMissingChunkButPrefetchDoesNot(t *testing.T) {
	withFleet(t, nil, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 12)
		a.Store(prompt)
		a.Evict(prompt[:4])
		request := b.Lookup(prompt)
		f.want("hit tokens", request.HitTokens, 0)
		request.Abort()
		f.want("objects at b", b.Stats().L1, 0)
		f.want("prefetch", f.prefetch(b, "sim", prompt)(), "2/3")
	})
}

func TestLookup_LocalLookupsIgnorePeers(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.LocalLookups = true }, func(f *virtualFleet, a, b *Server) {
		a.Store(sequence(0, 8))
		f.want("stored tokens", b.Serve(sequence(0, 8)), 8)
	})
}

func TestTemporaryCopy_IsNotMadePermanentAndLastsUntilItsLastReader(t *testing.T) {
	withFleet(t, nil, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 8)
		a.Store(prompt)
		first, second := b.Lookup(prompt), b.Lookup(prompt)
		f.want("prefetch", f.prefetch(b, "sim", prompt)(), "2/2")
		f.want("stored tokens", b.Store(prompt), 0)
		first.Finish()
		f.want("objects with one reader left", b.Stats().L1, 2)
		second.Abort()
		f.want("objects without readers", b.Stats().L1, 0)

		f.want("second prefetch", f.prefetch(b, "sim", prompt)(), "2/2")
		b.Serve(prompt)
		f.want("L1 prefix after reading a prefetched copy", b.HoldsInL1(prompt), 8)
	})
}

func TestDelete_SkipsKeysThatARequestHasLocked(t *testing.T) {
	withFleet(t, nil, func(f *virtualFleet, a, _ *Server) {
		prompt := sequence(0, 12)
		a.Store(prompt)
		request := a.Lookup(prompt[:8])
		f.want("delete", f.deleteFromL1(a, prompt, false), "deleted 1, skipped 2")
		f.want("forced delete", f.deleteFromL1(a, prompt[:4], true), "deleted 1, skipped 0")
		request.Finish()
		f.want("delete after the read", f.deleteFromL1(a, prompt, false), "deleted 1, skipped 0")
	})
}

func TestDelete_SkipsKeysDuringATransferAndUntilThePeerUnlocksThem(t *testing.T) {
	configure := func(_ int, o *Options) {
		o.Link = 100
		o.PeerUnlockDelay = time.Second
	}
	withFleet(t, configure, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 8)
		a.Store(prompt)
		poll := f.prefetch(b, "sim", prompt)
		f.want("delete at the target", f.deleteFromL1(b, prompt, false), "deleted 0, skipped 2")
		time.Sleep(2 * time.Second)
		f.want("prefetch", poll(), "2/2")
		f.want("delete at the source", f.deleteFromL1(a, prompt, false), "deleted 0, skipped 2")
		time.Sleep(time.Second)
		f.want("delete after the unlock", f.deleteFromL1(a, prompt, false), "deleted 2, skipped 0")
	})
}

func TestEviction_RemovesAFifthOfL1AtTheWatermark(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.Capacity = 25 }, func(f *virtualFleet, a, _ *Server) {
		prompt := func(n int) []int64 { return sequence(100*n, 4) }
		for n := range 19 {
			a.Store(prompt(n))
			if n == 0 {
				defer a.Lookup(prompt(0)).Abort()
			}
		}
		time.Sleep(time.Minute)
		a.Serve(prompt(1))
		a.Store(prompt(19))
		f.want("objects before the next check", a.Stats().L1, 20)
		time.Sleep(time.Minute)
		var evicted []int
		for n := range 20 {
			if a.Holds(prompt(n)) == 0 {
				evicted = append(evicted, n)
			}
		}
		f.want("evicted prompts (0 is locked, 1 was used)", evicted, []int{2, 3, 4, 5})
	})
}

func TestEviction_StoreOrPrefetchThatDoesNotFitIsDroppedWhole(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.Capacity = 10 }, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 16)
		a.Store(prompt)
		b.Store(sequence(100, 28))
		f.want("stored tokens", b.Store(prompt), 0)
		f.want("prefetch", f.prefetch(b, "sim", prompt)(), "0/4")
		f.wantEvents(b, "store l1 7")
	})
}

func TestPeers_AreAttachedAtTheNextDiscovery(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.PeerDiscovery = 0 }, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 8)
		a.Store(prompt)
		time.Sleep(4 * time.Second)
		f.wantStatus(b, map[string]string{"p2p_enabled": "true", "p2p_state": "unregistered", "p2p_peers": "[]"})
		f.want("prefetch before discovery", f.prefetch(b, "sim", prompt)(), "0/2")
		time.Sleep(2 * time.Second)
		f.wantStatus(b, map[string]string{"p2p_state": "registered", "p2p_peers": "[mp-0]", "p2p_peer_count": "1"})
		f.want("prefetch after discovery", f.prefetch(b, "sim", prompt)(), "2/2")

		if err := f.Restart(f.t.Context(), 1); err != nil {
			f.t.Fatal(err)
		}
		time.Sleep(4500 * time.Millisecond)
		f.wantStatus(a, map[string]string{"p2p_peers": "[mp-1]"})
		f.want("stall after the new process is attached", a.Lookup(sequence(100, 4)).Stall, time.Duration(0))
		f.wantStatus(f.Server(1), map[string]string{"p2p_peers": "[]"})
	})
}

func TestPrefetch_FailsIfThePeerDiesDuringTheTransfer(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.Link = 100 }, func(f *virtualFleet, a, b *Server) {
		a.Store(sequence(0, 8))
		poll := f.prefetch(b, "sim", sequence(0, 8))
		f.want("kill", a.Kill(), nil)
		time.Sleep(2 * time.Second)
		f.want("prefetch", poll(), "0/2")
		f.want("chunks of the dead server", len(a.Contents()), 0)

		req, err := http.NewRequest("GET", "http://"+a.Addr()+"/status", nil)
		if err != nil {
			f.t.Fatal(err)
		}
		if _, err := f.RoundTrip(req); !errors.Is(err, syscall.ECONNREFUSED) {
			f.t.Errorf("request to the dead server: got %v, want a refused connection", err)
		}
	})
}

func TestPrefetch_HangsUntilResumedAndIsDroppedOnlyByAPollAfterItsEnd(t *testing.T) {
	withFleet(t, nil, func(f *virtualFleet, a, b *Server) {
		a.Store(sequence(0, 8))
		b.HangPrefetches(true)
		poll := f.prefetch(b, "sim", sequence(0, 8))
		time.Sleep(time.Minute)
		f.want("hanging prefetch", poll(), "pending")
		b.HangPrefetches(false)
		time.Sleep(time.Hour)
		f.want("open jobs before the poll", b.Stats().OpenPrefetchJobs, 1)
		f.want("first poll after the end", poll(), "2/2")
		f.want("second poll after the end", poll(), "unknown")
		f.want("open jobs after the poll", b.Stats().OpenPrefetchJobs, 0)
	})
}

func TestBufferOnly_KeepsPrefetchedChunksUntilStoresFail(t *testing.T) {
	configure := func(_ int, o *Options) {
		o.MemoryOnly = false
		o.BufferOnly = true
		o.Capacity = 4
	}
	withFleet(t, configure, func(f *virtualFleet, a, _ *Server) {
		prompt := sequence(0, 16)
		a.Store(prompt)
		f.wantEvents(a, "store l1 4, store l2 4, delete l1 4")
		f.want("prefetch", f.prefetch(a, "sim", prompt)(), "4/4")
		time.Sleep(time.Minute)
		f.want("L1 prefix", a.HoldsInL1(prompt), 16)
		f.want("tokens stored into the full buffer", a.Store(sequence(100, 4)), 0)
		f.wantStatus(a, map[string]string{"storage_manager.l1_eviction_controller.eviction_policy": "noop"})
	})
}

func TestHybridModel_CannotBePrefetchedAlthoughP2PWorks(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.HybridModels = []string{"hybrid"} }, func(f *virtualFleet, a, b *Server) {
		prompt := sequence(0, 8)
		a.Engine("hybrid").Store(prompt)
		f.wantEvents(a, "store l1 4")
		a.Store(prompt)
		f.want("prefetch of the hybrid model", f.prefetch(b, "hybrid", prompt)(), "0/4")
		f.want("prefetch of the ordinary model", f.prefetch(b, "sim", prompt)(), "2/2")
		f.want("hybrid prefix at b", b.Engine("hybrid").Holds(prompt), 0)
		f.want("hit tokens of the hybrid model", b.Engine("hybrid").Lookup(prompt).HitTokens, 8)
	})
}

func TestReports_HaveTokenIDsOnlyForChunksThatTheEngineStored(t *testing.T) {
	for _, noTokenIDs := range []bool{false, true} {
		withFleet(t, func(_ int, o *Options) { o.NoTokenIDs = noTokenIDs }, func(f *virtualFleet, a, b *Server) {
			prompt := sequence(0, 4)
			a.Store(prompt)
			f.prefetch(b, "sim", prompt)
			want := prompt
			if noTokenIDs {
				want = []int64{}
				f.wantStatus(a, map[string]string{"non_cuda_context_meta.1.model_name": "sim"})
			}
			f.want("token IDs of the stored chunk", f.newBatches(a)[0].Entries[0].Tokens, want)
			f.want("token IDs of the prefetched chunk", f.newBatches(b)[0].Entries[0].Tokens, []int64{})
		})
	}
}

func TestReports_LostOnesLeaveAGapAndDelayedOnesDoNot(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.ClockSkew = time.Minute }, func(f *virtualFleet, a, _ *Server) {
		a.LoseReports(true)
		a.Store(sequence(0, 8))
		f.wantEvents(a, "")
		a.LoseReports(false)

		a.DelayReports(true)
		a.Store(sequence(100, 4))
		f.wantEvents(a, "")
		a.DelayReports(false)

		batches := f.newBatches(a)
		f.want("batches", len(batches), 1)
		f.want("sequence number", batches[0].Seq, 2)
		f.want("dropped events", batches[0].Dropped, 2)
		f.want("timestamp", int64(batches[0].Time), time.Now().Add(time.Minute).Unix())
	})
}

func TestSpan_ReportsTheSameKeysButNeedsEveryShard(t *testing.T) {
	withFleet(t, func(i int, o *Options) { o.Shard = i }, func(f *virtualFleet, a, b *Server) {
		engine, prompt := Span{a, b}, sequence(0, 8)
		engine.Serve(prompt)
		f.want("reported entries of b", f.newBatches(b)[0].Entries, f.newBatches(a)[0].Entries)
		f.want("usable prefix", engine.Holds(prompt), 8)
		b.Evict(prompt)
		f.want("prefetch from the other shard", f.prefetch(b, "sim", prompt)(), "2/2")
		f.want("usable prefix with the wrong shard", engine.Holds(prompt), 0)
	})
}

func TestStatus_CountsTemporaryLockedAndStagedObjects(t *testing.T) {
	configure := func(_ int, o *Options) {
		o.Capacity = 20
		o.Link = 100
		o.Watermark = 0.9
	}
	withFleet(t, configure, func(f *virtualFleet, a, b *Server) {
		a.Store(sequence(0, 8))
		a.Store(sequence(100, 16))
		b.Store(sequence(200, 4))
		b.Lookup(sequence(0, 8))
		b.Lookup(sequence(200, 4))
		f.prefetch(b, "sim", sequence(100, 16))
		f.wantStatus(b, map[string]string{
			"active_sessions":                 "2",
			"cache_context_meta.1.model_name": "sim",

			"storage_manager.l1_manager.total_object_count":           "7",
			"storage_manager.l1_manager.staging_object_count":         "4",
			"storage_manager.l1_manager.temporary_count":              "2",
			"storage_manager.l1_manager.read_locked_count":            "3",
			"storage_manager.l1_manager.memory_used_bytes":            "700",
			"storage_manager.l1_managers._default.memory_total_bytes": "2000",

			"storage_manager.l1_eviction_controller.eviction_policy":   "LRU",
			"storage_manager.l1_eviction_controller.trigger_watermark": "0.9",
			"storage_manager.l1_eviction_controller.eviction_ratio":    "0.2",
		})
	})
}

func TestRestart_KeepsL2WithoutAnnouncingIt(t *testing.T) {
	withFleet(t, func(_ int, o *Options) { o.MemoryOnly = false }, func(f *virtualFleet, a, _ *Server) {
		prompt := sequence(0, 8)
		a.Store(prompt)
		f.wantEvents(a, "store l1 2, store l2 2")
		f.want("restart", f.Restart(f.t.Context(), 0), nil)
		restarted := f.Server(0)
		f.want("L1 prefix", restarted.HoldsInL1(prompt), 0)
		f.want("prefix", restarted.Holds(prompt), 8)
		f.wantEvents(restarted, "")
	})
}
