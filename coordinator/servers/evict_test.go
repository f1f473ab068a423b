package servers

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/registry"
)

// These tests cover eviction together with the Commander: its requests, counters and operations. Package evict tests
// the planner's decisions on the simulation.
//
// They use a storageFleet, which has one simulated server for each tenant in its list, and identifies chunks by number.
// A delete request is written as "SERVER: CHUNK ...", and semicolons separate requests. For example, "mp-0: 2 3" asks
// server 0 to delete the chunks 2 and 3.

// eachSecond checks the quotas every second, and evicts half of a tenant's chunks per round.
var eachSecond = Eviction{Interval: time.Second, Ratio: 0.5, Watermark: 1}

// After a round, the next one starts when the server has reported the deletes, or when the quota changes.
func TestEvict_WaitsForReportsUnlessQuotaChanges(t *testing.T) {
	withStorageFleet(t, eachSecond, []string{"t", "t"}, func(f *storageFleet) {
		f.storeChunks(0, 1, 6)
		f.use(0, 1) // The LRU order is now 2 3 4 5 6 1.
		server := f.sim.Server(0)
		server.DelayReports(true)
		f.wantDeletes(3*time.Second, "no quota", "")

		f.state.Commit(t, mpfsm.EncodeQuota("t", 5*chunkBytes))
		f.wantDeletes(2*time.Second, "over the quota", "mp-0: 2 3 4")
		f.wantDeletes(10*time.Second, "until it is reported", "")
		evictions := f.evictions()
		if len(evictions) != 1 {
			t.Fatalf("got the evictions %+v, want one", evictions)
		}
		if e := evictions[0]; e.State != registry.EventDone || e.NumTokens != 3 || e.Detail != "over quota: 't'" {
			t.Errorf("got %+v, want a successful eviction of 3 keys for t", e)
		}
		server.DelayReports(false)
		f.wantDeletes(30*time.Second, "below the quota", "")

		// From here on, the index keeps listing the chunks 5, 6 and 1, so only a new quota starts a round.
		server.DelayReports(true)
		f.state.Commit(t, mpfsm.EncodeQuota("t", 0))
		f.wantDeletes(2*time.Second, "a quota of 0", "mp-0: 5 6 1")
		f.state.Commit(t, mpfsm.EncodeQuota("t", directory.NoQuota))
		f.wantDeletes(2*time.Second, "no quota again", "")
		f.state.Commit(t, mpfsm.EncodeDefaultQuota(chunkBytes))
		f.wantDeletes(3*time.Second, "a default", "mp-0: 5")

		const wantConfirmed = 3 + 3 + 1 // the keys of the three requests above
		if confirmed, failed := f.Evicted(); confirmed != wantConfirmed || failed != 0 {
			t.Errorf("got %d confirmed and %d failed copies, want %d and 0", confirmed, failed, wantConfirmed)
		}
	})
}

// Each of four servers has one chunk. Server 0 hangs and server 2 rejects its delete, so both are left alone for a
// minute. That delays neither server 1, which has the same tenant, nor server 3, which has another.
func TestEvict_BacksOffFailingServersOnly(t *testing.T) {
	eviction := Eviction{Interval: 5 * time.Second, Ratio: 1, Watermark: 1}
	withStorageFleet(t, eviction, []string{"t", "t", "t", "u"}, func(f *storageFleet) {
		for server := range 4 {
			f.storeChunks(server, 1, 1)
		}
		f.onDelete(func(server string, r *http.Request) (*http.Response, error) {
			switch server {
			case "mp-0":
				return hang(server, r)
			case "mp-2":
				return cannedResponse(http.StatusServiceUnavailable, ""), nil
			}
			return nil, nil
		})
		f.state.Commit(t, mpfsm.EncodeQuota("t", 10))
		f.wantDeletes(8*time.Second, "one hangs and one refuses", "mp-0: 1; mp-1: 1; mp-2: 1")
		f.state.Commit(t, mpfsm.EncodeQuota("u", 0))
		f.wantDeletes(10*time.Second, "another tenant, meanwhile", "mp-3: 1")
		f.wantDeletes(30*time.Second, "during the backoff", "")
		evictions := f.evictions()
		if len(evictions) != 2 {
			t.Fatalf("got the evictions %+v, want one for each tenant", evictions)
		}
		older := evictions[1]
		if older.State != registry.EventPartial || older.NumTokens != 1 ||
			!strings.Contains(older.Detail, "2 of 3 servers failed") {
			t.Errorf("got %+v, want a partial eviction of 1 key", older)
		}

		f.onDelete(nil)
		f.wantDeletes(60*time.Second, "after the backoff", "mp-0: 1; mp-2: 1")
		if _, failed := f.Evicted(); failed != 2 || f.files(0)+f.files(2) > 0 {
			t.Errorf("got %d failed copies and %d files, want 2 and none", failed, f.files(0)+f.files(2))
		}
	})
}

// A new leader starts no round for 15 seconds, because the deletes of the previous leader may yet be reported.
func TestEvict_NextLeaderWaitsForPendingReports(t *testing.T) {
	withStorageFleet(t, eachSecond, []string{"t"}, func(f *storageFleet) {
		f.storeChunks(0, 1, 2)
		f.state.Commit(t, mpfsm.EncodeQuota("t", 150))
		f.onDelete(hang)
		f.wantDeletes(1500*time.Millisecond, "first leader", "mp-0: 1")
		f.resign()
		if got := f.evictions(); len(got) != 1 || got[0].State != registry.EventRunning {
			t.Errorf("got %+v, want one running eviction", got)
		}
		f.onDelete(nil)
		f.elect()
		if got := f.evictions(); len(got) != 1 || got[0].State != registry.EventInterrupted {
			t.Errorf("got %+v, want one interrupted eviction", got)
		}
		f.wantDeletes(14*time.Second, "next leader, while reports are due", "")
		f.wantDeletes(2*time.Second, "next leader, afterwards", "mp-0: 1")
		f.wantDeletes(time.Minute, "in the end", "")
	})
}

// A server stores one chunk per second, and each delete takes three seconds. The disk stays near its limit, because
// the rounds for a limit overlap, and a new leader starts them without waiting.
func TestEvict_HoldsLimitWhileDeletesAreSlow(t *testing.T) {
	const (
		limit = 20 // in chunks
		// Once the disk has filled up, it may deviate from the limit this far.
		minFiles, maxFiles = limit - 6, limit + 10

		duration, electionAt = 99, 50 // in seconds
		// The second leader must evict most of the 48 chunks that are stored in its term.
		minEvicted = 40
	)
	eviction := eachSecond
	eviction.Policy = &l2policy.Policy{Limits: map[string]int64{"fs": limit * chunkBytes}, MaxIdle: time.Hour}
	withStorageFleet(t, eviction, []string{"t"}, func(f *storageFleet) {
		f.onDelete(func(string, *http.Request) (*http.Response, error) {
			time.Sleep(3 * time.Second)
			return nil, nil
		})
		for n := range duration {
			f.storeChunks(0, n, n)
			time.Sleep(time.Second)
			if n == electionAt {
				f.elect()
			}
			hasFilledUp := n > limit
			if files := f.files(0); files > maxFiles || (hasFilledUp && files < minFiles) {
				t.Errorf("after %d s: got %d files, want %d to %d", n, files, minFiles, maxFiles)
			}
		}
		time.Sleep(time.Minute)
		if pools := f.LocalStorageReport().Pools; len(pools) != 1 || pools[0].Evicted.Limit.Keys < minEvicted {
			t.Errorf("got the report %+v, want the second leader's evictions", pools)
		}
	})
}
