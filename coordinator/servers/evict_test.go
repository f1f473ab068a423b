package servers

import (
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/l2/l2policy"
	"github.com/kvctrl/kvctrl/registry"
)

// These tests cover eviction together with the Commander: its requests, counters and operations. Package evict tests
// the planner's decisions on the simulation.

var eachSecond = Eviction{Every: time.Second, Ratio: 0.5, Watermark: 1}

// One round evicts the oldest half. The next round starts when that is reported, or when the quota changes.
func TestEvict_WaitsForReportsUnlessQuotaChanges(t *testing.T) {
	withStorageFleet(t, eachSecond, []string{"t", "t"}, func(f *storageFleet) {
		f.storeChunks(0, 1, 6)
		f.use(0, 1)
		server := f.sim.Server(0)
		server.DelayReports(true)
		f.wantDeletes(3*time.Second, "no quota", "")
		f.state.Commit(t, coordinator.EncodeQuota("t", 500))
		f.wantDeletes(2*time.Second, "over the quota", "mp-0: 2 3 4")
		f.wantDeletes(10*time.Second, "until it is reported", "")
		ev := f.evictions()
		if len(ev) != 1 || ev[0].State != registry.EventDone || ev[0].NumTokens != 3 ||
			ev[0].Detail != "over quota: 't'" {
			t.Errorf("got %+v, want one successful eviction of 3 keys for t", ev)
		}
		server.DelayReports(false)
		f.wantDeletes(30*time.Second, "below the quota", "")
		server.DelayReports(true)
		f.state.Commit(t, coordinator.EncodeQuota("t", 0))
		f.wantDeletes(2*time.Second, "a quota of 0", "mp-0: 5 6 1")
		f.state.Commit(t, coordinator.EncodeQuota("t", directory.NoQuota))
		f.wantDeletes(2*time.Second, "no quota again", "")
		f.state.Commit(t, coordinator.EncodeDefaultQuota(100))
		f.wantDeletes(3*time.Second, "a default", "mp-0: 5")
		if confirmed, failed := f.Evicted(); confirmed != 7 || failed != 0 {
			t.Errorf("got %d confirmed and %d failed copies, want 7 and 0", confirmed, failed)
		}
	})
}

// The request names the adapter if the server has several. A pin protects a key in every object group.
func TestEvict_TargetsServerThatMountsThePool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a", "b", "c", "gone")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", "0102")
		f.store(chunks.Holder{Instance: "b", Backend: "fs"}, "t", "02")
		f.report(chunks.Holder{Instance: "b", Backend: "fs"}, directory.Store, chunks.Family{Salt: "t", Group: 2},
			chunks.Run{Ranks: firstRank, Size: keyBytes, Hashes: []byte("03")})
		f.store(chunks.Holder{Instance: "gone", Backend: "fs"}, "t", "04")
		f.store(chunks.Holder{Instance: "gone", Backend: "s3", Shared: true}, "t", "05")
		f.store(chunks.Holder{Instance: "b", Backend: "nfs", Shared: true}, "t", "06")
		f.commit(coordinator.EncodeDeregister("gone", 0, 1))
		f.servers["c"].seq++
		f.commit(coordinator.EncodeEvents(0,
			[]directory.Batch{{Holder: chunks.Holder{Instance: "c", Tier: chunks.L2, Backend: "s3", Shared: true},
				Seq: 1, Type: directory.Config, Capacity: 1}}))
		f.commit(coordinator.EncodePins(1, []chunks.Key{{Hash: []byte("01"), Model: "m", Salt: "t", Rank: 1<<24 | 1<<8},
			{Hash: []byte("03"), Model: "m", Salt: "t", Rank: 1<<24 | 1<<8}}, 1))
		f.commit(coordinator.EncodeDefaultQuota(0))
		defer f.lead()()
		f.wantDeletesAfter(10*time.Second, "everything that can be deleted",
			"a: 02/0; b fs: 02/0; b nfs: 06/0; c: 05/0")
	})
}

func TestEvict_DeletesAllRanksAndCopiesOfAChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Every: time.Second, Ratio: 0.3, Watermark: 1}, "a")
		for _, backend := range []string{"fs", "s3"} {
			f.report(chunks.Holder{Instance: "a", Backend: backend}, directory.Store,
				chunks.Family{Salt: "t", Ranks: chunks.KVRank(2, 0)},
				chunks.Run{Ranks: 0b11, Size: keyBytes, Hashes: []byte("0102")})
		}
		f.commit(coordinator.EncodeQuota("t", 500))
		defer f.lead()()
		f.wantDeletesAfter(10*time.Second, "a third of eight copies", "a fs: 01/0 01/0; a s3: 01/0 01/0")
	})
}

func TestEvict_PrefersWriterInSharedPool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Every: 5 * time.Second, Ratio: 1, Watermark: 1}, "a", "b", "c", "gone")
		for id, hashes := range map[string]string{"a": "010203", "b": "0405", "c": "06", "gone": "07"} {
			f.store(chunks.Holder{Instance: id, Backend: "s3", Shared: true}, "t", hashes)
		}
		f.commit(coordinator.EncodeDeregister("gone", 0, 1))
		f.servers["b"].seq++ // which has another adapter now
		f.commit(coordinator.EncodeEvents(0,
			[]directory.Batch{{Holder: chunks.Holder{Instance: "b", Tier: chunks.L2, Backend: "fs"}, Seq: 2,
				Type: directory.Config}}))
		f.commit(coordinator.EncodeQuota("t", 0))
		defer f.lead()()
		time.Sleep(10 * time.Second)
		synctest.Wait()
		asked := f.takeDeletes()
		of := map[string]string{}
		for _, one := range strings.Split(asked, "; ") {
			of[one[:1]] += one
		}
		for hash, by := range map[string]string{"01": "a", "02": "a", "03": "a", "06": "c"} {
			if !strings.Contains(of[by], hash) {
				t.Errorf("%s does not delete %s", by, hash)
			}
		}
		if of["b"] != "" || strings.Count(asked, "/0") != 7 {
			t.Errorf("got requests %s, want 7 deletes, and none on b", asked)
		}
	})
}

func TestEvict_FailingAdapterDoesNotBlockOtherAdapter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a")
		f.store(chunks.Holder{Instance: "a", Backend: "s3"}, "t", "0102")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", "03040506")
		f.commit(coordinator.EncodeQuota("t", 200))
		f.servers["a"].respond = func(w http.ResponseWriter, _ *http.Request) bool {
			f.mu.Lock()
			defer f.mu.Unlock()
			if asked := f.servers["a"].deletes; strings.HasPrefix(asked[len(asked)-1], "a s3") {
				w.WriteHeader(http.StatusNotFound)
				return true
			}
			return false
		}
		defer f.lead()()
		f.wantDeletesAfter(2*time.Second, "the first round", "a fs: 03/0; a s3: 01/0 02/0")
		f.reportDeletes(chunks.Holder{Instance: "a", Backend: "fs"}, "03")
		f.wantDeletesAfter(10*time.Second, "while s3 is suspended", "a fs: 04/0")
	})
}

func TestEvict_BacksOffFailingServersOnly(t *testing.T) {
	eviction := Eviction{Every: 5 * time.Second, Ratio: 1, Watermark: 1}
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
		f.state.Commit(t, coordinator.EncodeQuota("t", 10))
		f.wantDeletes(8*time.Second, "one hangs and one refuses", "mp-0: 1; mp-1: 1; mp-2: 1")
		f.state.Commit(t, coordinator.EncodeQuota("u", 0))
		f.wantDeletes(10*time.Second, "another tenant, meanwhile", "mp-3: 1")
		f.wantDeletes(30*time.Second, "during the backoff", "")
		ev := f.evictions()
		last := ev[len(ev)-1]
		if len(ev) != 2 || last.State != registry.EventPartial || last.NumTokens != 1 ||
			!strings.Contains(last.Detail, "2 of 3 servers failed") {
			t.Errorf("got %+v, want 2 evictions, the older one partial", ev)
		}
		f.onDelete(nil)
		f.wantDeletes(60*time.Second, "after the backoff", "mp-0: 1; mp-2: 1")
		if _, failed := f.Evicted(); failed != 2 || f.files(0)+f.files(2) > 0 {
			t.Errorf("got %d failed copies and %d files, want 2 and none", failed, f.files(0)+f.files(2))
		}
	})
}

func TestEvict_NextLeaderWaitsForPendingReports(t *testing.T) {
	withStorageFleet(t, eachSecond, []string{"t"}, func(f *storageFleet) {
		f.storeChunks(0, 1, 2)
		f.state.Commit(t, coordinator.EncodeQuota("t", 150))
		f.onDelete(hang)
		f.wantDeletes(1500*time.Millisecond, "first leader", "mp-0: 1")
		f.resign()
		if ev := f.evictions(); len(ev) != 1 || ev[0].State != registry.EventRunning {
			t.Errorf("got %+v, want one running eviction", ev)
		}
		f.onDelete(nil)
		f.elect()
		if ev := f.evictions(); len(ev) != 1 || ev[0].State != registry.EventInterrupted {
			t.Errorf("got %+v, want one interrupted eviction", ev)
		}
		f.wantDeletes(14*time.Second, "next leader, while reports are due", "")
		f.wantDeletes(2*time.Second, "next leader, afterwards", "mp-0: 1")
		f.wantDeletes(time.Minute, "in the end", "")
	})
}

// Rounds of a limit run beside each other and beside the planner, and a new leader starts them without waiting.
func TestEvict_HoldsLimitWhileDeletesAreSlow(t *testing.T) {
	eviction := eachSecond
	eviction.Policy = &l2policy.Policy{Limits: map[string]int64{"fs": 20 * chunkBytes}, MaxIdle: time.Hour}
	withStorageFleet(t, eviction, []string{"t"}, func(f *storageFleet) {
		f.onDelete(func(string, *http.Request) (*http.Response, error) {
			time.Sleep(3 * time.Second)
			return nil, nil
		})
		for n := range 99 {
			f.storeChunks(0, n, n)
			time.Sleep(time.Second)
			if n == 50 {
				f.elect()
			}
			if files := f.files(0); files > 30 || n > 20 && files < 14 {
				t.Errorf("after %d s: got %d files, want 14 to 30", n, files)
			}
		}
		time.Sleep(time.Minute)
		if pools := f.LocalStorageReport().Pools; len(pools) != 1 || pools[0].Evicted.Limit.Keys < 40 {
			t.Errorf("got the report %+v, want the second leader's evictions", pools)
		}
	})
}
