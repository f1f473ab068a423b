package evict_test

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/storage/evict"
)

// wantRequests lets time pass, and checks the delete requests since the last check. In want, "mp-0: [1 2]" is one
// request to server mp-0 for the chunks 1 and 2.
func wantRequests(t *testing.T, f *fleet, wait time.Duration, want string) {
	t.Helper()
	f.Run(wait)
	if got := f.takeRequests(); got != want {
		t.Errorf("got the deletes %q, want %q", got, want)
	}
}

func TestQuota_ConvergesWithoutRepeatingDeletes(t *testing.T) {
	f := newFleet(t)
	f.addServer("fs").storeEach(0, 10)
	f.Directory().SetDefaultQuota(5 * chunkBytes)
	f.ConfigureEviction(func(env *evict.Env) { env.Watermark = 0.8 })
	// Each round evicts a fifth of the chunks, but at least one, until fewer than the watermark of 4 remain.
	wantRequests(t, f, 2*time.Minute, "mp-0: [0 1]; mp-0: [2]; mp-0: [3]; mp-0: [4]; mp-0: [5]; mp-0: [6]")
}

func TestQuota_CountsTheUnreportedDeletesOfALimit(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs")
	s.storeEach(0, 20)
	f.enforce(limitOf(10))
	s.DelayReports(true)
	if !f.RunUntil(time.Minute, func() bool { return s.countFiles(0, 20) <= 10 }) {
		t.Fatal("the limit has evicted nothing")
	}
	f.takeRequests()
	f.Directory().SetDefaultQuota(15 * chunkBytes)
	wantRequests(t, f, 10*time.Second, "")
}

// The parts of a multi-node engine's chunk are useless alone, so eviction must not leave one behind.
func TestQuota_DeletesAllPartsOfAMultiNodeChunk(t *testing.T) {
	f := newFleet(t)
	f.Directory().SetMultiNodeEngines([][]string{{"mp-0", "mp-1"}})
	f.addServer("fs").storeEach(1, 3)
	f.addServer("fs").storeEach(1, 3)
	f.enforceQuota(3.5, 0.25)
	wantRequests(t, f, time.Minute, "mp-0: [1]; mp-1: [1]")
}

// The index lists 100 keys. The oldest ones no longer exist, as after a restart on an empty disk.
func TestQuota_MakesProgressWhenOldestFilesAreGone(t *testing.T) {
	for _, gone := range []int{1, 10, 30, 50, 90, 99} {
		f := newFleet(t)
		s := f.addServer("fs")
		s.storeEach(0, 100)
		s.removeFiles(0, gone)
		f.enforceQuota(25, 0.2)
		f.Run(6 * time.Minute)
		if gone == 99 {
			if f.indexed() > 80 {
				t.Errorf("99 files gone: got %d indexed keys, want the last file to prove the oldest gone", f.indexed())
			}
		} else if f.indexed() >= 25 || f.indexed() < 18 {
			t.Errorf("%d files gone: got %d indexed keys, want just below the quota of 25", gone, f.indexed())
		}
	}
}

// LMCache confirms a delete even if its storage rejects every key. No other keys are evicted instead.
func TestQuota_BacksOffWhenStorageRejectsDeletes(t *testing.T) {
	f := newFleet(t)
	bucket, disk := f.addSharedPool("s3", 1)[0], f.addServer("fs")
	bucket.storeEach(1, 5)
	bucket.denyDeletes(true)
	f.Run(reportTime)
	disk.storeEach(5, 7)
	f.enforceQuota(3, 0.5)
	f.Run(time.Hour)
	count, requests := len(f.requests), f.takeRequests()
	if f.indexed() != 6 || count == 0 || count > 10 || strings.Contains(requests, disk.ID()) {
		t.Errorf("got %d keys after the deletes %q, want 6 keys and 1 to 10 requests, all to mp-0", f.indexed(),
			requests)
	}
}

// A native adapter does not report the deletion of keys that an earlier process stored.
func TestQuota_TrustsResponseWhenAdapterWillNotReport(t *testing.T) {
	f := newFleet(t)
	s := f.addServer("fs_native")
	s.storeEach(1, 5)
	f.Run(reportTime)
	s.Restart()
	s.storeEach(5, 7)
	f.enforceQuota(3.5, 0.5)
	wantRequests(t, f, time.Hour, "mp-0: [1 2 3]")
	if f.indexed() != 3 {
		t.Errorf("got %d indexed keys, want 3", f.indexed())
	}
}

func TestQuota_KeepsEvictingAKeyThatIsStoredAgain(t *testing.T) {
	f := newFleet(t)
	s := f.addSharedPool("s3", 1)[0]
	s.storeEach(1, 3)
	requests := 0
	f.OnDelete(func(string, []chunks.Key) {
		requests++
		f.After(2*time.Second, func() { s.storeEach(1, 2) })
	})
	f.enforceQuota(0, 1)
	f.Run(13 * time.Minute)
	if requests < 50 {
		t.Errorf("got %d deletes of the key, want at least 50", requests)
	}
}

func TestQuota_RechecksPinsAndQuotasBeforeEachRequest(t *testing.T) {
	const perTenant, pinned = 2500, 2490
	f := newFleet(t)
	a := f.addServer("fs")
	b := a
	b.Server = a.Tenant("b")
	a.storeEach(0, perTenant)
	b.storeEach(perTenant, 2*perTenant)
	a.DelayDeletes(10 * time.Second)
	f.Run(5 * time.Second)
	f.enforceQuota(0, 1)
	f.RunUntil(time.Minute, func() bool { return f.deleted > 0 })
	a.pin(pinned, pinned+1, 1)
	f.Commit(mpfsm.EncodeQuota("b", 1<<40))
	f.Run(time.Minute)
	if f.deleted != perTenant-1 || !a.has(pinned) || b.countFiles(perTenant, 2*perTenant) != perTenant {
		t.Errorf("got %d deleted keys, want the first tenant's %d without the pinned one", f.deleted, perTenant)
	}
}

func TestQuota_IgnoresUsageOfDeregisteredServer(t *testing.T) {
	f := newFleet(t)
	departed, running := f.addServer("fs"), f.addServer("fs")
	departed.storeEach(1, 8)
	f.Run(reportTime)
	departed.Stop()
	running.storeEach(8, 12)
	f.enforceQuota(5, 0.5)
	wantRequests(t, f, time.Hour, "")
	running.storeEach(12, 13)
	wantRequests(t, f, time.Minute, "mp-1: [8 9]")
}
