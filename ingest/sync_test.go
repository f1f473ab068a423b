package ingest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/internal/testutil/memlog"
	"github.com/kvctrl/kvctrl/registry"
)

// TestSync_TimesOut tests that a stalled sync affects neither the engine's keys and events nor other engines' syncs.
// After the timeout, the engine is asked to sync again.
func TestSync_TimesOut(t *testing.T) {
	for name, batches := range map[string]int{"after the start": 0, "after a batch": 1, "before the last batch": 3} {
		t.Run(name, func(t *testing.T) {
			clock := new(fakeClock)
			ts := startServer(t, func(o *Options) { o.Now, o.MaxSyncs = clock.now, 2 })
			all := ts.newEngines("i", "j")
			e, other := all[0], all[1]
			for _, engine := range all {
				engine.register()
				engine.admit(1, 2, 3, 4, 5, 6, 7)
				engine.loseEvents(lmcache.Evict, 2)
				engine.admit(8)
				engine.waitApplied()
			}
			e.wantSyncRequest()
			announced, accepted := e.startSync()
			if !accepted || len(announced) != 4 {
				t.Fatalf("startSync() = %d batches, %t, want 4, true", len(announced), accepted)
			}
			for i := range batches {
				e.send(e.batchMsg(i, announced[i]))
			}

			// The sync stalls here, but events continue.
			e.admit(9)
			e.evict(1)
			e.waitApplied()
			if info := ts.worker("i"); info.SyncState != registry.SyncSyncing || info.Keys != 8 {
				t.Fatalf("got state %s with %d keys, want syncing with 8 (keys 2 to 9)", info.SyncState, info.Keys)
			}
			clock.advance(minSyncDuration)
			other.wantSyncRequest()
			other.mustSync()
			other.checkIndex("after its sync")

			clock.advance(registrySyncTimeout - 10*time.Second)
			ts.reportLiveness(t, clock)
			if info := ts.worker("i"); info.SyncState != registry.SyncSyncing {
				t.Fatalf("state before the timeout = %s, want syncing", info.SyncState)
			}
			clock.advance(20 * time.Second)
			ts.reportLiveness(t, clock)
			info := ts.worker("i")
			if info.SyncState != registry.SyncWanted || info.Keys != 8 || !info.Locations[0].Lossy {
				t.Fatalf("after the timeout: got state %s, %d keys and %+v, want state wanted, 8 keys and lossy",
					info.SyncState, info.Keys, info.Locations)
			}
			if st := e.syncStatus(); st.IsComplete || !st.CanExitFreeze {
				t.Errorf("status after the timeout = %+v, want incomplete with CanExitFreeze", st)
			}

			// Messages of the aborted sync are ignored.
			e.send(e.batchMsg(3, announced[3]), e.endMsg(8))
			e.waitApplied()
			if now := ts.worker("i"); now.Keys != 8 || now.SyncState != registry.SyncWanted {
				t.Errorf("after late messages: got state %s and %d keys, want state wanted and 8",
					now.SyncState, now.Keys)
			}
			clock.advance(time.Hour) // longer than any backoff
			e.wantSyncRequest()
			e.mustSync()
			e.checkIndex("after the second sync")
		})
	}
}

const registrySyncTimeout = time.Duration(registry.DefaultSyncTimeout) * time.Microsecond

// TestSync_WrongCounts tests that a sync that announces wrong numbers of keys or batches indexes only the keys that
// were sent, affects no other worker, and is repaired by a correct sync.
func TestSync_WrongCounts(t *testing.T) {
	const (
		huge       = int64(1) << 62
		maxBatches = registry.MaxSyncBatches
	)
	type batchesByID = map[int64][]lmcache.Key
	for name, tt := range map[string]struct {
		startKeys, startBatches int64 // what the start message announces
		batches                 batchesByID
		endKeys                 int64 // what the end message reports

		wantRejected bool
		wantKeys     int64 // the worker has 3 before the sync
		wantComplete bool
	}{
		"fewer keys announced": {
			startKeys: 0, startBatches: 1, batches: batchesByID{0: {4, 5}}, endKeys: 2,
			wantKeys: 2, wantComplete: true,
		},
		"huge key count": {
			startKeys: huge, startBatches: 1, batches: batchesByID{0: {4, 5}}, endKeys: 2,
			wantKeys: 2, wantComplete: true,
		},
		"negative key count": {
			startKeys: -1, startBatches: 1, batches: batchesByID{0: {4, 5}}, endKeys: -huge,
			wantKeys: 2, wantComplete: true,
		},
		"wrong total at the end": {
			startKeys: 2, startBatches: 1, batches: batchesByID{0: {4, 5}}, endKeys: huge,
			wantKeys: 2, wantComplete: true,
		},
		"unannounced batch": {
			startKeys: 2, startBatches: 0, batches: batchesByID{0: {4, 5}}, endKeys: 2,
			wantKeys: 2, wantComplete: true,
		},
		"no batches": {
			startKeys: 2, startBatches: 0, endKeys: 2,
			wantKeys: 0, wantComplete: true,
		},
		"more batches than announced": {
			startKeys: 2, startBatches: 1, batches: batchesByID{0: {4}, 1: {5}, -1: {6}, huge: {7}}, endKeys: 2,
			wantKeys: 4, wantComplete: true,
		},
		"fewer batches than announced": {
			startKeys: 2, startBatches: 3, batches: batchesByID{0: {4}, 2: {5}}, endKeys: 2,
			wantKeys: 3,
		},
		"a million batches": {
			startKeys: 2, startBatches: maxBatches, batches: batchesByID{0: {4}, maxBatches - 1: {5}}, endKeys: 2,
			wantKeys: 3,
		},
		"too many batches": {
			startKeys: 2, startBatches: maxBatches + 1, batches: batchesByID{0: {4}}, endKeys: 1,
			wantRejected: true, wantKeys: 3,
		},
		"huge batch count": {
			startKeys: 2, startBatches: huge, batches: batchesByID{0: {4}}, endKeys: 1,
			wantRejected: true, wantKeys: 3,
		},
		"negative batch count": {
			startKeys: 2, startBatches: -1, batches: batchesByID{0: {4}}, endKeys: 1,
			wantRejected: true, wantKeys: 3,
		},
	} {
		t.Run(name, func(t *testing.T) {
			ts := startServer(t, nil)
			all := ts.newEngines("faulty", "other")
			e, other := all[0], all[1]
			for _, engine := range all {
				engine.register()
				engine.admit(1, 2, 3)
			}
			e.waitApplied()
			e.syncNumber++
			start := &lmcache.FullSyncStartMsg{
				InstanceID: "faulty",
				WorkerID:   1,
				Location:   registry.CPULocation,
				SyncID:     e.syncID(),
				TotalKeys:  tt.startKeys,
				BatchCount: tt.startBatches,
			}
			resp, ok := e.dealer.call(start).(*lmcache.FullSyncStartRetMsg)
			if !ok || resp.Accepted == tt.wantRejected {
				t.Fatalf("start = %+v, want rejected = %t", resp, tt.wantRejected)
			}
			for id, keys := range tt.batches {
				m := e.batchMsg(0, keys)
				m.BatchID = id
				e.send(m)
			}
			m := e.endMsg(0)
			m.ActualTotalKeys = tt.endKeys
			e.send(m)
			e.waitApplied()
			if n := ts.keyCount("faulty"); n != tt.wantKeys {
				t.Errorf("got %d keys, want %d", n, tt.wantKeys)
			}
			st := e.syncStatus()
			if st.IsComplete != tt.wantComplete || len(st.MissingBatches) > registry.MaxMissingListed {
				t.Errorf("got IsComplete = %t with %d missing batches, want %t with at most %d",
					st.IsComplete, len(st.MissingBatches), tt.wantComplete, registry.MaxMissingListed)
			}
			e.admit(10)
			other.evict(1)
			other.checkIndex("after the faulty sync")
			e.mustSync()
			e.checkIndex("after a correct sync")
		})
	}
}

// TestSync_AnnouncedBatchesUseNoMemory tests that a sync's memory depends on the batches that arrive, not on how many
// it announces.
func TestSync_AnnouncedBatchesUseNoMemory(t *testing.T) {
	const locations = 64 // the default of registry.Options.MaxLocations
	workers := 4
	if testutil.Long() {
		workers = 20
	}
	ts := startServer(t, nil)
	all := ts.newEngines(numberedNames("w", workers)...)
	for _, e := range all {
		e.register()
	}
	before := testutil.LiveHeap()
	for _, e := range all {
		for l := range locations {
			e.syncNumber++
			start := e.startMsg(1, registry.MaxSyncBatches)
			start.Location, start.TotalKeys = fmt.Sprint("location_", l), 1<<62
			if resp := e.dealer.call(start).(*lmcache.FullSyncStartRetMsg); !resp.Accepted {
				t.Fatalf("sync start: got error %q, want it accepted", *resp.ErrorMsg)
			}
			b := e.batchMsg(registry.MaxSyncBatches-1, []lmcache.Key{lmcache.Key(l)})
			b.Location = start.Location
			e.send(b)
			if st := e.syncStatus(); len(st.MissingBatches) != registry.MaxMissingListed {
				t.Fatalf("got %d missing batches, want %d", len(st.MissingBatches), registry.MaxMissingListed)
			}
		}
		e.waitApplied()
	}
	bytesPerSync := (testutil.LiveHeap() - before) / int64(workers*locations)
	t.Logf("%d bytes per sync", bytesPerSync)
	if bytesPerSync > 8<<10 {
		t.Errorf("got %d bytes per sync, want at most 8 KiB", bytesPerSync)
	}
	if n := ts.log.Registry().Totals().SyncingWorkers; n != workers {
		t.Errorf("got %d syncing workers, want %d", n, workers)
	}
}

// TestSync_ToleratesReorderingAndDuplicates tests that a sync yields the engine's exact keys when its messages are
// shuffled, duplicated, and mixed with events and with batches of other syncs.
func TestSync_ToleratesReorderingAndDuplicates(t *testing.T) {
	const rounds = 60
	ts := startServer(t, nil)
	e := ts.newEngines("i")[0]
	e.register()
	e.admit(1, 2, 3)
	for seed := range uint64(rounds) {
		rng := rand.New(rand.NewPCG(seed, 0))
		e.batchKeys = 1 + rng.IntN(4)
		if rng.IntN(3) == 0 {
			e.loseEvents(lmcache.OpKind(rng.IntN(2)), lmcache.Key(rng.IntN(40)))
		}
		// A sync that is replaced by another one.
		replaced, _ := e.startSync()
		staleBatch := e.batchMsg(rng.IntN(len(replaced)), []lmcache.Key{lmcache.Key(1000 + seed)})
		if rng.IntN(2) == 0 {
			e.send(staleBatch)
		}
		batches, accepted := e.startSync()
		if !accepted {
			t.Fatal("the second sync was rejected, want it to replace the first")
		}
		var messages []lmcache.Message
		for i, keys := range batches {
			for range 1 + rng.IntN(3) {
				messages = append(messages, e.batchMsg(i, keys))
			}
		}
		e.syncNumber++
		unknownBatch := e.batchMsg(0, []lmcache.Key{2000})
		e.syncNumber--
		messages = append(messages, staleBatch, unknownBatch, e.endMsg(len(e.held)))
		rng.Shuffle(len(messages), func(i, j int) { messages[i], messages[j] = messages[j], messages[i] })
		for _, m := range messages {
			e.send(m)
			if key := lmcache.Key(rng.IntN(40)); rng.IntN(2) == 0 {
				e.send(e.apply(lmcache.OpKind(rng.IntN(2)), key))
			}
		}
		e.checkIndex(fmt.Sprint("seed ", seed))
		if st := e.syncStatus(); !st.IsComplete || !st.CanExitFreeze {
			t.Errorf("seed %d: got %+v, want complete", seed, st)
		}
		if t.Failed() {
			return
		}
		e.send(slices.Clone(messages)...) // Replaying a completed sync has no effect.
		e.checkIndex(fmt.Sprint("seed ", seed, ", after the replay"))
	}
}

// TestSync_BackoffAfterTimeouts tests that an engine whose syncs time out is asked less and less often, and that a
// complete sync resets the backoff.
func TestSync_BackoffAfterTimeouts(t *testing.T) {
	clock := new(fakeClock)
	ts := startServer(t, func(o *Options) { o.Now = clock.now })
	e := ts.newEngines("i")[0]
	e.register()
	e.admit(1, 2, 3)
	causeGap := func() {
		e.loseEvents(lmcache.Evict, 1)
		e.admit(1)
		e.waitApplied()
	}
	causeGap()
	timeUntilSyncRequest := func() (waited time.Duration) {
		t.Helper()
		for ; !e.heartbeatRequestsSync(); waited += 5 * time.Second {
			clock.advance(5 * time.Second)
			if waited > time.Hour {
				t.Fatal("got no sync command within an hour, want one")
			}
		}
		return waited
	}
	if waited := timeUntilSyncRequest(); waited != 0 {
		t.Fatalf("got the first sync command after %v, want 0s", waited)
	}
	for i, backoff := range wantBackoffs {
		if _, accepted := e.startSync(); !accepted {
			t.Fatal("the sync start was rejected, want it accepted")
		}

		e.heartbeatRequestsSync() // The engine stays alive, but sends no batches.
		clock.advance(registrySyncTimeout + time.Second)
		ts.reportLiveness(t, clock)
		owed, wanted := ts.log.Registry().SyncWanted(workerRef("i"))
		if !wanted || owed.Failures != i+1 {
			t.Fatalf("SyncWanted() = %+v, %t, want %d failures, true", owed, wanted, i+1)
		}
		if st := e.syncStatus(); !st.CanExitFreeze || st.IsComplete {
			t.Errorf("status of an aborted sync = %+v, want incomplete with CanExitFreeze", st)
		}
		if waited := timeUntilSyncRequest(); waited < backoff-5*time.Second || waited > backoff+5*time.Second {
			t.Errorf("after %d timeouts: backoff = %v, want %v", i+1, waited, backoff)
		}
	}
	e.mustSync()
	e.checkIndex("after a complete sync")
	clock.advance(minSyncDuration)
	causeGap()
	if waited := timeUntilSyncRequest(); waited != 0 {
		t.Errorf("backoff after a complete sync = %v, want 0s", waited)
	}
}

// TestSync_NeedsHeartbeats tests that a worker with a gap but no heartbeats is shown as unrepaired and uses no slot,
// until its first heartbeat.
func TestSync_NeedsHeartbeats(t *testing.T) {
	clock := new(fakeClock)
	ts := startServer(t, func(o *Options) { o.MaxSyncs, o.Now = 1, clock.now })
	both := ts.newEngines("i", "j")
	e, other := both[0], both[1]
	e.register()
	e.admit(1, 2, 3)
	e.loseEvents(lmcache.Evict, 1)
	e.admit(4)
	e.waitApplied()
	info := ts.worker("i")
	if info.SyncState != registry.SyncUnrepaired || ts.log.Registry().Totals().UnrepairedWorkers != 1 {
		t.Errorf("got state %s, %+v, want unrepaired", info.SyncState, ts.log.Registry().Totals())
	}
	other.wantSyncRequest() // The only slot is free.
	other.mustSync()
	clock.advance(minSyncDuration) // until the next slot
	eventually(t, "a heartbeat gets a sync command", e.heartbeatRequestsSync)
	e.mustSync()
	e.checkIndex("after its sync")
}

// TestSync_AbortUnfreezesEngine tests that an engine may unfreeze at its next status request if too many evicts have
// aborted its sync.
func TestSync_AbortUnfreezesEngine(t *testing.T) {
	ts := startServer(t, func(o *Options) {
		o.Submitter.(*memlog.Log).FSM = fsm.New(fsm.Options{Registry: registry.Options{MaxSyncEvicts: 3}})
	})
	e := ts.newEngines("i")[0]
	e.register()
	e.admit(1, 2, 3, 4, 5, 6, 7)
	e.loseEvents(lmcache.Evict, 1)
	e.admit(8)
	e.waitApplied()
	e.wantSyncRequest()
	if st := e.syncStatus(); !st.CanExitFreeze || st.IsComplete {
		t.Errorf("status before the start = %+v, want incomplete with CanExitFreeze", st)
	}
	batches, _ := e.startSync()
	if st := e.syncStatus(); st.CanExitFreeze || len(st.MissingBatches) != len(batches) {
		t.Errorf("status during the sync = %+v, want frozen with all batches missing", st)
	}

	e.evict(2, 3, 4, 5)
	e.waitApplied()
	if st := e.syncStatus(); !st.CanExitFreeze || st.IsComplete {
		t.Errorf("status after the abort = %+v, want incomplete with CanExitFreeze", st)
	}
	if counts := ts.log.Registry().SyncStats(); counts.Started != 1 || counts.Failed != 1 {
		t.Errorf("SyncCounts() = %+v, want 1 started and 1 failed", counts)
	}
}
