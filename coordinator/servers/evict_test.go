package servers

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/l2policy"
	"github.com/kvctrl/kvctrl/registry"
)

// These tests cover eviction together with the Commander: its requests, counters and operations. Package evict tests
// the planner's decisions on the simulation.

var eachSecond = Eviction{Every: time.Second, Ratio: 0.5, Watermark: 1}

// One round evicts the oldest half. The next round starts when that is reported, or when the quota changes.
func TestEvict_WaitsForReportsUnlessQuotaChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a", "b")
		fs := chunks.Holder{Instance: "a", Backend: "fs"}
		f.store(fs, "t", 0, "010203040506")
		f.report(fs, directory.Access, []chunks.Run{{Ranks: 1, Times: 1, Hashes: []byte("01")}},
			chunks.Family{Salt: "t"})
		f.servers["a"].quiet = true
		defer f.lead()()
		f.after(3*time.Second, "no quota", "")
		f.commit(coordinator.EncodeQuota("t", 500))
		f.after(2*time.Second, "over the quota", "a: 02/0 03/0 04/0")
		f.after(10*time.Second, "until it is reported", "")
		ev := f.events(registry.CommandEvict)
		if len(ev) != 1 || ev[0].State != registry.EventDone || ev[0].NumTokens != 3 ||
			ev[0].Detail != "over quota: 't'" {
			t.Errorf("got %+v, want one successful eviction of 3 keys for t", ev)
		}
		f.report(fs, directory.Delete, []chunks.Run{{Ranks: 1, Hashes: []byte("020304")}}, chunks.Family{Salt: "t"})
		f.after(30*time.Second, "below the quota", "")
		f.commit(coordinator.EncodeQuota("t", 0))
		f.after(2*time.Second, "a quota of 0", "a: 05/0 06/0 01/0")
		f.commit(coordinator.EncodeQuota("t", directory.NoQuota))
		f.after(2*time.Second, "no quota again", "")
		f.commit(coordinator.EncodeDefaultQuota(100))
		f.after(3*time.Second, "a default", "a: 05/0")
		if confirmed, failed := f.Evicted(); confirmed != 7 || failed != 0 {
			t.Errorf("got %d confirmed and %d failed copies, want 7 and 0", confirmed, failed)
		}
	})
}

// The request names the adapter if the server has several. A pin protects a key in every object group.
func TestEvict_TargetsServerThatMountsThePool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a", "b", "c", "gone")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", 0, "0102")
		f.store(chunks.Holder{Instance: "b", Backend: "fs"}, "t", 0, "02")
		f.store(chunks.Holder{Instance: "b", Backend: "fs"}, "t", 2, "03")
		f.store(chunks.Holder{Instance: "gone", Backend: "fs"}, "t", 0, "04")
		f.store(chunks.Holder{Instance: "gone", Backend: "s3", Shared: true}, "t", 0, "05")
		f.store(chunks.Holder{Instance: "b", Backend: "nfs", Shared: true}, "t", 0, "06")
		f.commit(coordinator.EncodeDeregister("gone", 0, 1))
		f.servers["c"].seq++
		f.commit(coordinator.EncodeEvents(0,
			[]directory.Batch{{Holder: chunks.Holder{Instance: "c", Tier: chunks.L2, Backend: "s3", Shared: true},
				Seq: 1, Type: directory.Config, Capacity: 1}}))
		f.commit(coordinator.EncodePins(1, []chunks.Key{{Hash: []byte("01"), Model: "m", Salt: "t", Rank: 1<<24 | 1<<8},
			{Hash: []byte("03"), Model: "m", Salt: "t", Rank: 1<<24 | 1<<8}}, 1))
		f.commit(coordinator.EncodeDefaultQuota(0))
		defer f.lead()()
		f.after(time.Minute, "everything that can be deleted", "a: 02/0; b fs: 02/0; b nfs: 06/0; c: 05/0")
	})
}

func TestEvict_DeletesAllRanksAndCopiesOfAChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Every: time.Second, Ratio: 0.3, Watermark: 1}, "a")
		for _, backend := range []string{"fs", "s3"} {
			f.report(chunks.Holder{Instance: "a", Backend: backend}, directory.Store,
				[]chunks.Run{{Ranks: 3, Size: 100, Hashes: []byte("0102")}},
				chunks.Family{Salt: "t", Ranks: chunks.KVRank(2, 0)})
		}
		f.commit(coordinator.EncodeQuota("t", 500))
		defer f.lead()()
		f.after(time.Minute, "a third of eight copies", "a fs: 01/0 01/0; a s3: 01/0 01/0")
	})
}

func TestEvict_PrefersWriterInSharedPool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Every: 5 * time.Second, Ratio: 1, Watermark: 1}, "a", "b", "c", "gone")
		for id, hashes := range map[string]string{"a": "010203", "b": "0405", "c": "06", "gone": "07"} {
			f.store(chunks.Holder{Instance: id, Backend: "s3", Shared: true}, "t", 0, hashes)
		}
		f.commit(coordinator.EncodeDeregister("gone", 0, 1))
		f.servers["b"].seq++ // which has another adapter now
		f.commit(coordinator.EncodeEvents(0,
			[]directory.Batch{{Holder: chunks.Holder{Instance: "b", Tier: chunks.L2, Backend: "fs"}, Seq: 2,
				Type: directory.Config}}))
		f.commit(coordinator.EncodeQuota("t", 0))
		defer f.lead()()
		time.Sleep(time.Minute)
		synctest.Wait()
		asked := f.asked()
		of := map[string]string{}
		for _, one := range strings.Split(asked, "; ") {
			of[one[:1]] += one
		}
		for hash, by := range map[string]string{"01": "a", "02": "a", "03": "a", "06": "c"} {
			if !strings.Contains(of[by], hash) {
				t.Errorf("%s does not delete %s", by, hash)
			}
		}
		if of["b"] != "" || strings.Count(asked, "/0") != 7 || f.held() != 0 {
			t.Errorf("got requests %s and %d keys, want 7 deletes, none on b, and no keys", asked, f.held())
		}
	})
}

func TestEvict_FailingAdapterDoesNotBlockOtherAdapter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a")
		f.store(chunks.Holder{Instance: "a", Backend: "s3"}, "t", 0, "0102")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", 0, "03040506")
		f.commit(coordinator.EncodeQuota("t", 200))
		f.servers["a"].answer = func(w http.ResponseWriter, _ *http.Request) bool {
			f.mu.Lock()
			defer f.mu.Unlock()
			if asked := f.servers["a"].asked; strings.HasPrefix(asked[len(asked)-1], "a s3") {
				w.WriteHeader(http.StatusNotFound)
				return true
			}
			return false
		}
		defer f.lead()()
		time.Sleep(time.Minute)
		if asked := f.asked(); !strings.Contains(asked, "a fs: 04/0") {
			t.Errorf("got requests %s, want a delete of 04 in fs", asked)
		}
	})
}

func TestEvict_BacksOffFailingServersOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{Every: 5 * time.Second, Ratio: 1, Watermark: 1}, "a", "b", "c")
		for _, id := range []string{"a", "b", "c"} {
			f.store(chunks.Holder{Instance: id, Backend: "fs"}, "t", 0, "01")
		}
		f.store(chunks.Holder{Instance: "b", Backend: "fs"}, "u", 0, "02")
		var recovered atomic.Bool
		f.servers["a"].answer = func(_ http.ResponseWriter, r *http.Request) bool {
			if recovered.Load() {
				return false
			}
			<-r.Context().Done()
			return true
		}
		f.servers["c"].answer = func(w http.ResponseWriter, _ *http.Request) bool { w.WriteHeader(503); return true }
		f.commit(coordinator.EncodeQuota("t", 10))
		defer f.lead()()
		f.after(8*time.Second, "one hangs and one refuses", "a: 01/0; b: 01/0; c: 01/0")
		f.commit(coordinator.EncodeQuota("u", 0))
		f.after(10*time.Second, "another tenant, meanwhile", "b: 02/0")
		f.after(30*time.Second, "during the backoff", "")
		ev := f.events(registry.CommandEvict)
		last := ev[len(ev)-1]
		if len(ev) != 2 || last.State != registry.EventPartial || last.NumTokens != 1 ||
			!strings.Contains(last.Detail, "2 of 3 servers failed") {
			t.Errorf("got %+v, want 2 evictions, the older one partial", ev)
		}
		recovered.Store(true)
		f.after(60*time.Second, "after the backoff", "a: 01/0; c: 01/0")
		if _, failed := f.Evicted(); failed != 3 {
			t.Errorf("got %d failed copies, want 3", failed)
		}
	})
}

func TestEvict_NextLeaderWaitsForPendingReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, eachSecond, "a")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", 0, "0102")
		f.commit(coordinator.EncodeQuota("t", 150))
		f.servers["a"].answer = func(_ http.ResponseWriter, r *http.Request) bool { <-r.Context().Done(); return true }
		end := f.lead()
		f.after(1500*time.Millisecond, "first leader", "a: 01/0")
		end()
		if ev := f.events(registry.CommandEvict); len(ev) != 1 || ev[0].State != registry.EventRunning {
			t.Errorf("got %+v, want one running eviction", ev)
		}
		f.servers["a"].answer = nil
		defer f.lead()()
		if ev := f.events(registry.CommandEvict); len(ev) != 1 || ev[0].State != registry.EventInterrupted {
			t.Errorf("got %+v, want one interrupted eviction", ev)
		}
		f.after(14*time.Second, "next leader, while reports are due", "")
		f.after(2*time.Second, "next leader, afterwards", "a: 01/0")
		f.after(time.Minute, "in the end", "")
	})
}

// Rounds of a limit run beside each other and beside the planner, and a new leader starts them without waiting.
func TestEvict_HoldsLimitWhileDeletesAreSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		eviction := eachSecond
		eviction.Policy = &l2policy.Policy{Limits: map[string]int64{"fs": 2000}, MaxIdle: time.Hour}
		f := newFleet(t, eviction, "a")
		f.servers["a"].answer = func(http.ResponseWriter, *http.Request) bool {
			time.Sleep(3 * time.Second)
			return false
		}
		end := f.lead()
		for n := range 99 {
			f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "t", 0, fmt.Sprintf("%02d", n))
			if time.Sleep(time.Second); n == 50 {
				end()
				end = f.lead()
			}
			if held := f.held(); held > 30 || n > 20 && held < 14 {
				t.Errorf("after %d s: got %d keys, want 14 to 30", n, held)
			}
		}
		time.Sleep(time.Minute)
		if pools := f.LocalStorageReport().Pools; len(pools) != 1 || pools[0].Evicted.Limit.Keys < 40 {
			t.Errorf("got the report %+v, want the second leader's evictions", pools)
		}
		end()
	})
}
