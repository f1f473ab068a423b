package api

import (
	"encoding/json"
	"fmt"
	"math"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/feed"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/httpapi/query"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// minCPUTime calls do several times and returns the lowest CPU time, which is stable on a busy machine.
func minCPUTime(t *testing.T, do func()) time.Duration {
	now := func() time.Duration {
		var ts unix.Timespec
		if err := unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &ts); err != nil {
			t.Fatal(err)
		}
		return time.Duration(ts.Nano())
	}
	best := time.Duration(math.MaxInt64)
	for range 7 {
		start := now()
		do()
		best = min(best, now()-start)
	}
	return best
}

// fleetCosts returns the CPU time of each operation in a fleet of the given size. Every server has the same system
// prompt in GPU memory, in L1 and in a local L2.
func fleetCosts(t *testing.T, size int) map[string]time.Duration {
	h, err := tokens.New(tokens.Blake3, 4)
	if err != nil {
		t.Fatal(err)
	}
	var ids []string
	var gpus fixedEngines
	for i := range size {
		ids = append(ids, fmt.Sprintf("mp-%05d", i))
		gpus = append(gpus, routers.PrefixMatch{Server: ids[i], Pod: "pod-" + ids[i], GPU: 4})
	}
	withQuery := func(o *Options) {
		f, err := feed.New(feed.Options{Directory: o.Directory})
		if err != nil {
			t.Fatal(err)
		}
		o.Engines, o.Query = gpus, query.New([]routers.Finder{f, gpus}, func() *podmap.Map { return nil })
	}
	costs := map[string]time.Duration{}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r, seq := c.all[0], map[string]int64{}
		report := func(id string, kind directory.EventType, tier chunks.Tier, hashes []byte) {
			seq[id]++
			result := r.dir.Apply(&directory.Batch{
				Instance: id, Incarnation: 1, Tier: tier, Backend: "b", Seq: seq[id], Type: kind,
				Families: []chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 32}},
				Runs:     []chunks.Run{{Ranks: 1, Size: 1, Times: 1, Hashes: hashes}},
			})
			if result != directory.Applied {
				t.Fatalf("got result %d, want directory.Applied", result)
			}
		}
		system := h.Hashes(nil, sequence(8))
		for i, id := range ids {
			r.dir.Register(directory.Registration{ID: id, IP: id, HTTPPort: 8080, RegistrationID: uint64(i + 1)}, 4)
			report(id, directory.Store, chunks.L1, system)
			report(id, directory.Store, chunks.L2, system)
		}
		r.dir.Deregister(ids[0], 0, 1) // The placements of this server are not swept yet.
		ids = ids[1:]
		costs["access events from all servers"] = minCPUTime(t, func() {
			for _, id := range ids {
				report(id, directory.Access, chunks.L1, system)
			}
		})
		named, _ := json.Marshal(ids)
		prompt := `{"model_name":"m","token_ids":` + tokensJSON(sequence(8))
		measure := func(method, path, body string) {
			costs[path] = minCPUTime(t, func() { want(t, r.send(t, method, path, body), 200, "") })
		}
		measure("POST", "/directory/match", prompt+"}")
		measure("POST", "/directory/match?named", prompt+`,"instance_ids":`+string(named)+"}")
		measure("POST", "/directory/diagnose", prompt+"}")
		measure("POST", "/query", prompt+"}")
		for _, path := range []string{
			"/directory/keys", "/directory/stats", "/instances/usage", "/instances/worth", "/quota", "/admin/status",
			"/status", "/metrics", "/admin/status?problems=detailed", "/fleet/totals", "/fleet/servers",
		} {
			measure("GET", path, "")
		}
	}, withQuery)
	return costs
}

func TestFleetSize_NoCostGrowsQuadratically(t *testing.T) {
	testutil.SkipUnlessLong(t)
	const few, factor = 250, 16
	small, large := fleetCosts(t, few), fleetCosts(t, few*factor)
	for kind := range small {
		if large[kind] > 4*factor*small[kind] { // The factor 4 allows for sorting and CPU cache misses.
			t.Errorf("%s: got %v with %d servers and %v with %d, want roughly linear growth",
				kind, small[kind], few, large[kind], few*factor)
		}
	}
}

// Every kvctrld command and every open web UI requests /admin/status from all replicas, so the route must be cheap.
func TestStatus_DoesNotScanChunks(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		var hashes []byte
		for i := range 500_000 {
			hashes = fmt.Appendf(hashes, "%08d", i)
		}
		r.dir.Chunks().Store(chunks.Holder{Instance: "a", Tier: chunks.L1},
			[]chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
			[]chunks.Run{{Ranks: 1, Hashes: hashes}})
		all := minCPUTime(t, func() { r.dir.Chunks().Keys() })
		if status := minCPUTime(t, func() { want(t, r.send(t, "GET", "/admin/status", ""), 200, "") }); status > all/2 {
			t.Errorf("got %v for /admin/status, want at most half of the %v that a scan of all chunks takes",
				status, all)
		}
	})
}
