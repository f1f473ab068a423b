package repair_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/repair"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// injectFaults makes some requests hang, fail or return nonsense, and hides the outcome of some proposals.
func injectFaults(f *fleet, seed uint64) {
	var mu sync.Mutex
	random := rand.New(rand.NewPCG(seed, 2))
	draw := func(n int) int {
		mu.Lock()
		defer mu.Unlock()
		return random.IntN(n)
	}
	f.onRequest = func(ctx context.Context, _ string) error {
		switch draw(12) {
		case 0:
			backoff.Sleep(ctx, time.Minute)
			return ctx.Err()
		case 1:
			return errBusy
		}
		return nil
	}
	f.onPage = func(page *client.Page) {
		switch draw(24) {
		case 0:
			*page = client.Page{}
		case 1:
			page.Entries = []client.Object{{}}
		}
	}
	f.onPropose = func(ctx context.Context, log cluster.Log, entry []byte) (cluster.Applied, error) {
		switch draw(40) {
		case 0:
			return cluster.Applied{}, cluster.ErrUnknownOutcome
		case 1:
			_, _ = log.Propose(ctx, entry)
			return cluster.Applied{}, cluster.ErrUnknownOutcome
		}
		return log.Propose(ctx, entry)
	}
}

// Whatever is lost, and whatever happens to the repairs, the index ends up matching the stores that can be listed. The
// others stay marked as incomplete.
func TestRepairer_AnythingLost(t *testing.T) {
	seeds := uint64(12)
	if !testutil.Long() {
		seeds = 4
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withFleet(t, func(t *testing.T, f *fleet) { testAnythingLost(t, f, seed) })
		})
	}
}

func testAnythingLost(t *testing.T, f *fleet, seed uint64) {
	const chunksPerServer = 60
	random := rand.New(rand.NewPCG(seed, 1))
	shared := f.newBucket()
	listable := []server{f.addServer(shared, true), f.addServer(shared, true), f.addServer(f.newBucket(), false)}
	disk := f.addServer(f.NewStore("fs", 0), false)
	all := append(slices.Clone(listable), disk)
	toggleAny := func(i int) { all[i].toggle(i*chunksPerServer + random.IntN(chunksPerServer)) }
	// awaitRepairs keeps all servers busy until the buckets are repaired, and then compares them with the index.
	awaitRepairs := func(when string) {
		t.Helper()
		isListable := func(mark directory.IncompletePool) bool { return mark.Pool != disk.pool }
		deadline := f.Now().Add(2 * repair.MaxPoolBackoff)
		for incomplete := true; incomplete && f.Now().Before(deadline); {
			for i := range all {
				toggleAny(i)
			}
			f.Run(3 * time.Second)
			incomplete = slices.ContainsFunc(f.Directory().IncompletePools(), isListable)
		}
		if marks := f.Directory().IncompletePools(); slices.ContainsFunc(marks, isListable) {
			t.Fatalf("%s: still incomplete: %+v", when, marks)
		}
		for _, s := range listable {
			if wrong := s.wrongChunks(0, len(all)*chunksPerServer); len(wrong) > 0 {
				t.Errorf("%s: the index of %+v is wrong about the chunks %v", when, s.pool, wrong)
			}
		}
	}

	// For ten minutes, the servers lose a quarter of their reports, and restarts and elections happen at random.
	injectFaults(f, seed)
	f.startRepairer()
	for range 600 {
		for i, s := range all {
			for range random.IntN(4) {
				toggleAny(i)
			}
			s.LoseReports(random.IntN(4) == 0)
			if random.IntN(200) == 0 {
				s.Restart()
			}
		}
		f.Run(time.Second)
		if random.IntN(40) == 0 {
			f.Elect()
		}
	}

	for _, s := range all {
		s.LoseReports(false)
	}
	f.onRequest, f.onPage, f.onPropose = nil, nil, nil
	f.Elect()
	awaitRepairs("after all losses")

	for i, s := range all { // A crash leaves no gap, although the last changes are never reported.
		toggleAny(i)
		toggleAny(i)
		s.Restart()
	}
	awaitRepairs("after crashes")
	f.Run(time.Minute)
	marks := f.Directory().IncompletePools()
	if len(marks) != 1 || marks[0].Pool != disk.pool || !marks[0].Unlistable || marks[0].Batches == 0 {
		t.Errorf("got the incomplete pools %+v, want only the disk", marks)
	}
	if state := f.Directory().RepairState(); state.Added+state.Removed == 0 || repair.RepairInProgress(state.Listing) {
		t.Errorf("got %+v, want some corrections and no repair in progress", state)
	}
}

// Servers that have not declared their bucket as shared each list all of it. Each object counts once, and a pool that
// has lost events stays incomplete.
func TestRepairer_OneBucketWithoutShared(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		var s server
		bucket := f.newBucket()
		for i := range 5 {
			s = f.addServer(bucket, false)
			s.storeEach(20*i, 20*i+20)
		}
		s.LeaveFiles(tokens(1000), time.Hour) // one more object, which no server has reported
		f.startRepairer()
		f.Run(10 * time.Minute)
		if marks := f.Directory().IncompletePools(); f.indexed() != 101 || len(marks) != 0 {
			t.Errorf("got %d keys for 101 objects, and the incomplete pools %+v", f.indexed(), marks)
		}

		// The last server deletes chunk 99 and stores chunk 100 in a lost report. Storing chunk 101 reveals the gap.
		s.toggleUnreported(99, 100)
		s.toggle(101)
		f.Run(10 * time.Minute)
		if marks := f.Directory().IncompletePools(); f.indexed() != 102 || len(marks) != 1 || !marks[0].Unlistable {
			t.Errorf("got %d keys for 102 objects, and the incomplete pools %+v", f.indexed(), marks)
		}
	})
}

// A pool becomes complete although most of its chunks are deleted or stored again in every second of the listing.
func TestRepairer_BusyPool(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		const busyChunks, oldChunks = 1900, 100
		s := f.addServer(f.newBucket(), true)
		var prompt []int64
		for n := range busyChunks {
			prompt = append(prompt, tokens(n)...)
		}
		for n := range oldChunks {
			s.LeaveFiles(tokens(busyChunks+n), time.Hour)
		}
		f.onRequest = func(ctx context.Context, _ string) error { // The listing takes over a minute.
			backoff.Sleep(ctx, 2*time.Second)
			return nil
		}
		f.startRepairer()
		for objects, second := s.Objects(prompt), 0; len(f.Directory().IncompletePools()) > 0; second++ {
			if second%2 == 0 {
				s.Store(prompt)
			} else {
				s.Cache().Delete(f.Now(), objects, "l2", false)
			}
			f.Run(time.Second)
			if second > 300 {
				t.Fatalf("still incomplete: %+v", f.Directory().RepairState())
			}
		}
		f.Run(reportTime)
		if f.indexed() != s.store.Len() {
			t.Errorf("got %d keys for %d objects", f.indexed(), s.store.Len())
		}
	})
}

// Servers with different buckets start in one pool, which their endpoints split. The keys of a bucket stay in the index
// while its server is away or does not respond.
//
// Each of the two buckets ends up with own+common+1 objects, or with 3 if own is 0. If the second bucket cannot be
// listed, the index stays incomplete, and has one key more than the buckets have objects.
func TestRepairer_OtherBucket(t *testing.T) {
	leaveFile := func(s server) { s.LeaveFiles(tokens(500), time.Hour) }
	hideLocations := func(s server) { s.f.hidesLocations = true }
	ignoreRequests := func(s server) {
		s.f.onRequest = func(_ context.Context, id string) error {
			if id == s.ID() {
				return errBusy
			}
			return nil
		}
	}
	for _, tt := range []struct {
		name        string
		own, common int          // keys in each bucket only, and in both
		then        func(server) // is applied to the second server
		wantKeys    int
		complete    bool
	}{
		{name: "both are listed", own: 20, wantKeys: 42, complete: true},
		{name: "one has an old file", then: leaveFile, wantKeys: 7, complete: true},
		{name: "most keys are in both", own: 5, common: 95, wantKeys: 202, complete: true},
		{name: "neither reports its endpoint", own: 20, then: hideLocations, wantKeys: 42, complete: true},
		{name: "one has left", own: 20, then: server.Stop, wantKeys: 43},
		{name: "one does not respond", own: 20, then: ignoreRequests, wantKeys: 43},
	} {
		withFleet(t, func(t *testing.T, f *fleet) {
			var s server
			for _, first := range []int{1000, 2000} {
				s = f.addServer(f.newBucket(), true)
				s.storeEach(first, first+tt.own)
				s.storeEach(0, tt.common)
				s.toggleUnreported(first, first+99) // deletes the first own chunk, if any, and stores a new one
				s.toggle(first + 98)                // stores another, which reveals the gap
			}
			f.Run(reportTime)
			if tt.then != nil {
				tt.then(s)
			}
			f.startRepairer()
			f.Run(3 * time.Hour)
			marks := f.Directory().IncompletePools()
			if complete := len(marks) == 0; f.indexed() != tt.wantKeys || complete != tt.complete {
				t.Errorf("%s: got %d keys, want %d; incomplete: %+v", tt.name, f.indexed(), tt.wantKeys, marks)
			}
		})
	}
}

// A new server is in the first pool until it has reported its endpoint.
func TestRepairer_WaitsForTheLocationOfANewServer(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		first := f.addServer(f.newBucket(), true)
		first.storeEach(0, 3)
		f.startRepairer()
		f.Run(time.Minute)
		first.Stop()
		want := f.indexed()

		f.hidesLocations = true
		f.addServer(f.newBucket(), true).LeaveFiles(tokens(500), time.Hour)
		f.Run(45 * time.Second)
		if f.indexed() != want {
			t.Errorf("got %d keys, want %d", f.indexed(), want)
		}
	})
}

// Most of a bucket is gone, for example because of a lifecycle rule.
func TestRepairer_MostIsGone(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		var s server
		bucket := f.newBucket()
		for i := range 3 {
			s = f.addServer(bucket, true)
			s.storeEach(20*i, 20*i+20)
		}
		s.removeFiles(5, 60)
		f.startRepairer()
		f.Run(10 * time.Minute)
		if marks := f.Directory().IncompletePools(); f.indexed() != 5 || len(marks) != 0 {
			t.Errorf("got %d keys for 5 objects, and the incomplete pools %+v", f.indexed(), marks)
		}
	})
}

// addStaleBucket adds a server whose bucket is empty, although the index lists 10 keys.
func (f *fleet) addStaleBucket() server {
	s := f.addServer(f.newBucket(), false)
	s.storeEach(0, 10)
	s.removeFiles(0, 10)
	f.Run(reportTime)
	return s
}

func TestRepairer_DoesNotListUnverifiedServer(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		s := f.addStaleBucket()
		var requests atomic.Int64
		f.onRequest = func(context.Context, string) error {
			requests.Add(1)
			return nil
		}
		f.Directory().MarkRestored(registry.NewestLevel)
		f.startRepairer()
		f.Run(10 * time.Minute)
		if requests.Load() > 0 || f.indexed() != 10 {
			t.Errorf("got %d requests and %d keys, want no request and 10 keys", requests.Load(), f.indexed())
		}
		f.Commit(s.nextRegistration())
		f.Run(time.Minute)
		if f.indexed() != 0 {
			t.Errorf("got %d keys after the server has registered, want 0", f.indexed())
		}
	})
}

func TestRepairer_RemovesNothingOnListingOfFormerRegistration(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		s, barriers := f.addStaleBucket(), 0
		f.onPropose = func(ctx context.Context, log cluster.Log, entry []byte) (cluster.Applied, error) {
			if bytes.Equal(entry, mpfsm.EncodeBarrier()) {
				barriers++
				_, _ = log.Propose(ctx, s.nextRegistration())
			}
			return log.Propose(ctx, entry)
		}
		f.startRepairer()
		f.Run(10 * time.Minute)
		if f.indexed() != 10 || barriers == 0 {
			t.Errorf("got %d keys after %d barriers, want 10 after at least one", f.indexed(), barriers)
		}
	})
}

// The leader's repairs wait for a scan, but not for one that has died.
func TestRepairs_ShareTheirTurnWithScans(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		f.addServer(f.newBucket(), true).storeEach(0, 1)
		f.startRepairer()
		f.Run(time.Second)
		scanned := directory.Pool{Instance: "other", Backend: "fs"}
		f.Commit(mpfsm.EncodeRepair(directory.Repair{
			Term: f.Term(), Number: 40, Pool: scanned, Step: directory.Begin, Bits: directory.FilterBits(0), Scan: true,
		}))

		f.Run(repair.MaxScanTurn)
		listing := f.Directory().RepairState().Listing
		if listing.Pool != scanned || !repair.RepairInProgress(listing) {
			t.Errorf("got the repair %+v, want the scan's to be still in progress", listing)
		}
		f.Run(3 * repair.PoolCheckInterval)
		if marks := f.Directory().IncompletePools(); len(marks) > 0 {
			t.Errorf("got the incomplete pools %+v, want the bucket to be repaired after the scan's turn", marks)
		}
	})
}
