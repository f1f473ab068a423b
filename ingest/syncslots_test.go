package ingest

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// wantBackoffs is the sequence of delays between a worker's syncs.
var wantBackoffs = []time.Duration{
	30 * time.Second, time.Minute, 2 * time.Minute, 4 * time.Minute, 8 * time.Minute,
	10 * time.Minute, 10 * time.Minute,
}

// slotsFixture is a syncSlots with a fake registry. A worker needs one of the slots to be asked for a full sync.
type slotsFixture struct {
	*testing.T
	slots        syncSlots
	pending      map[string]registry.Owed // the workers that need a sync and have not started it
	syncing      int                      // the number of running syncs
	syncingCalls int                      // how often that number was queried
	t0           time.Time
}

// newSlotsFixture returns a fixture in which the named workers need a sync.
func newSlotsFixture(t *testing.T, slots int, names ...string) *slotsFixture {
	f := &slotsFixture{T: t, pending: make(map[string]registry.Owed), t0: time.Unix(100_000, 0)}
	f.slots = syncSlots{max: slots, stats: newCounters(), pendingSync: f.pendingSync,
		syncing: func() int { f.syncingCalls++; return f.syncing }}
	for _, name := range names {
		f.pending[name] = registry.Owed{Reason: "r"}
	}
	return f
}

func (f *slotsFixture) pendingSync(w registry.WorkerRef) (registry.Owed, bool) {
	owed, ok := f.pending[w.Instance]
	return owed, ok
}

// checkGrant checks whether a worker gets a slot at t0+after.
func (f *slotsFixture) checkGrant(name string, after time.Duration, want bool) {
	f.Helper()
	if got := f.slots.tryGrant(workerRef(name), f.pending[name], f.t0.Add(after)); got != want {
		f.Errorf("tryGrant(%s) at %v = %t, want %t", name, after, got, want)
	}
}

func (f *slotsFixture) startSync(name string) { delete(f.pending, name); f.syncing++ }
func (f *slotsFixture) finishSync()           { f.syncing-- }

// TestSyncSlots_LimitConcurrentSyncs tests that both running syncs and unused grants count toward the limit.
func TestSyncSlots_LimitConcurrentSyncs(t *testing.T) {
	const s = time.Second
	f := newSlotsFixture(t, 2, "a", "b", "c")
	f.syncing = 2
	f.checkGrant("a", 0, false)
	for range 100 { // The result is cached for slotsFullDelay.
		f.checkGrant("a", slotsFullDelay-1, false)
	}
	if f.syncingCalls != 1 {
		t.Errorf("got %d queries of the running syncs, want 1", f.syncingCalls)
	}
	f.syncing = 1
	f.checkGrant("a", s, true)
	f.checkGrant("b", 4*s, false) // One sync is running, and a has the other slot.
	f.checkGrant("a", 4*s, true)  // A grant can be repeated.
	f.startSync("a")
	f.checkGrant("b", 5*s, false) // Two syncs are running.
	f.finishSync()
	f.checkGrant("b", 6*s, true)
	f.checkGrant("c", 9*s, false)
	f.finishSync()
	f.checkGrant("c", 10*s, true) // Only b has a slot.
}

// TestSyncSlots_GrantsAreSpaced tests that grants are spread evenly over minSyncDuration, even if all slots are free.
func TestSyncSlots_GrantsAreSpaced(t *testing.T) {
	for slots, spacing := range map[int]time.Duration{
		1: 5 * time.Second, 4: 1250 * time.Millisecond, 50: 100 * time.Millisecond,
	} {
		f := newSlotsFixture(t, slots, numberedNames("w", slots+1)...)
		granted := 0
		for after := time.Duration(0); after < minSyncDuration; after += time.Millisecond {
			name := fmt.Sprint("w", granted)
			got := f.slots.tryGrant(workerRef(name), f.pending[name], f.t0.Add(after))
			if due := time.Duration(granted) * spacing; got != (after == due) {
				t.Fatalf("%d slots: granted at %v = %t, want the next grant at %v", slots, after, got, due)
			}
			if got {
				granted++
			}
		}
		if granted != slots {
			t.Errorf("got %d grants within %v, want %d", granted, minSyncDuration, slots)
		}
	}
}

// TestSyncSlots_BackoffAfterUnusedGrant tests that a worker that does not start its sync loses its slot after slotTTL
// and backs off exponentially. Starting a sync resets the backoff.
func TestSyncSlots_BackoffAfterUnusedGrant(t *testing.T) {
	f := newSlotsFixture(t, 1, "a")
	at := time.Duration(0)
	for i, backoff := range wantBackoffs {
		f.checkGrant("a", at, true)
		f.checkGrant("a", at+slotTTL-1, true)
		at += slotTTL
		f.checkGrant("a", at, false)
		f.checkGrant("a", at+backoff-1, false)
		at += backoff
		if n := f.slots.stats.get().SyncsNotStarted; n != uint64(i+1) {
			t.Fatalf("SyncsNotStarted = %d, want %d", n, i+1)
		}
	}
	f.checkGrant("a", at, true)
	f.startSync("a")
	f.slots.expire(f.t0.Add(at + time.Second))
	f.finishSync()
	f.pending["a"] = registry.Owed{}
	at += 10 * time.Second
	f.checkGrant("a", at, true)
	at += slotTTL
	f.slots.expire(f.t0.Add(at))
	f.checkGrant("a", at+initialSyncBackoff-1, false)
	f.checkGrant("a", at+initialSyncBackoff, true)
}

// TestSyncSlots_HistoryExpires tests that a worker's old grants are forgotten only once it no longer needs a sync.
func TestSyncSlots_HistoryExpires(t *testing.T) {
	f := newSlotsFixture(t, 50, numberedNames("w", 50)...)
	for i := range 50 {
		f.checkGrant(fmt.Sprint("w", i), time.Duration(i)*time.Second/10, true)
	}
	f.slots.expire(f.t0.Add(5 * time.Minute))
	f.slots.expire(f.t0.Add(time.Hour))
	if n := len(f.slots.history); n != 50 || len(f.slots.granted) != 0 {
		t.Fatalf("got %d history entries and %d grants, want 50 and 0", n, len(f.slots.granted))
	}
	clear(f.pending)
	f.slots.expire(f.t0.Add(time.Hour + time.Second))
	if n := len(f.slots.history); n != 0 {
		t.Errorf("got %d history entries, want 0", n)
	}
}

// TestSyncSlots_CountsUnobservedSyncs tests that a sync counts toward the backoff even if it starts and ends between
// two heartbeats.
func TestSyncSlots_CountsUnobservedSyncs(t *testing.T) {
	f := newSlotsFixture(t, 4, "a")
	at := time.Duration(0)
	for started := range uint64(syncsBeforeBackoff) {
		f.pending["a"] = registry.Owed{Started: started}
		f.checkGrant("a", at, true)
		f.checkGrant("a", at+time.Second, true) // A repeated grant does not count.
		at += 2 * time.Second
	}
	f.pending["a"] = registry.Owed{Started: syncsBeforeBackoff}
	f.checkGrant("a", at, false)
	f.checkGrant("a", at+initialSyncBackoff, true)
}

// TestSyncSlots_BackoffAfterRepeatedSyncs tests that a worker that keeps losing events backs off after its first few
// syncs, until it has needed none for backoffResetTime.
func TestSyncSlots_BackoffAfterRepeatedSyncs(t *testing.T) {
	f := newSlotsFixture(t, 4)
	at := time.Duration(0)
	syncAfter := func(backoff time.Duration) {
		t.Helper()
		f.pending["a"] = registry.Owed{}
		if backoff > 0 {
			f.checkGrant("a", at+backoff-1, false)
		}
		at += backoff
		f.checkGrant("a", at, true)
		at += time.Second
		f.startSync("a")
		f.slots.expire(f.t0.Add(at))
		f.finishSync()
		at += 8 * time.Second
	}
	for range syncsBeforeBackoff {
		syncAfter(0)
	}
	for _, backoff := range wantBackoffs {
		syncAfter(backoff - 8*time.Second) // The previous sync started 8 s ago.
	}
	at += backoffResetTime
	for range syncsBeforeBackoff {
		syncAfter(0)
	}
}

// TestSyncSlots_NoStarvation tests that workers that never start their syncs get at most half of the slots on later
// attempts, so that other workers can sync.
func TestSyncSlots_NoStarvation(t *testing.T) {
	const interval = 100 * time.Millisecond // at which the stuck workers take turns asking for a slot
	stuck := numberedNames("stuck", 200)
	f := newSlotsFixture(t, 4, stuck...)
	f.pending["good"] = registry.Owed{}
	after := time.Duration(0)
	for ; after < time.Hour; after += interval {
		name := stuck[int(after/interval)%len(stuck)]
		f.slots.tryGrant(workerRef(name), registry.Owed{}, f.t0.Add(after))
		if granted, repeated := len(f.slots.granted), f.slots.countRepeatGrants(); granted > 4 || repeated > 2 {
			t.Fatalf("after %v: got %d grants, %d of them repeated, want at most 4 and 2", after, granted, repeated)
		}
	}
	start := after
	for ; !f.slots.tryGrant(workerRef("good"), registry.Owed{}, f.t0.Add(after)); after += time.Second {
		if after > start+time.Minute {
			t.Fatal("got no grant for the healthy worker, want one within a minute")
		}
	}
}

// TestSyncSlots_BackoffAfterAbortedSync tests that the backoff doubles with each aborted sync, up to 10 minutes, and
// affects only that worker.
func TestSyncSlots_BackoffAfterAbortedSync(t *testing.T) {
	for failures, backoff := range map[int]time.Duration{
		0: 0, 1: 30 * time.Second, 2: time.Minute, 5: 8 * time.Minute, 6: 10 * time.Minute, 1000: 10 * time.Minute,
	} {
		f := newSlotsFixture(t, 1)
		f.pending["a"] = registry.Owed{Failures: failures, FailedAt: micros(f.t0)}
		if backoff > 0 {
			f.checkGrant("a", 0, false)
			f.checkGrant("a", backoff-1, false)
		}
		f.checkGrant("a", backoff, true)
	}
	f := newSlotsFixture(t, 1, "b")
	f.pending["a"] = registry.Owed{Failures: 1, FailedAt: micros(f.t0)}
	f.checkGrant("a", 0, false)
	f.checkGrant("b", 0, true)
}
