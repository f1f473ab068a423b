package servers

import (
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

// This file tests jobs whose target loses the store events of the chunks that it has loaded.

// loseReportsAtFirstPrefetch makes server 1 lose its reports for a duration, beginning with its first prefetch.
func (f *jobFleet) loseReportsAtFirstPrefetch(outage time.Duration) {
	var once sync.Once
	f.setIntercept(func(server string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
		if prefetch == nil || server != serverID(1) {
			return nil, nil
		}
		once.Do(func() {
			f.sim.Server(1).LoseReports(true)
			time.AfterFunc(outage, func() { f.sim.Server(1).LoseReports(false) })
		})
		return nil, nil
	})
}

func TestMove_NextLeaderDistrustsChunksThatAnIndexRepairMayHaveAdded(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		var request *simserver.Request
		f.loseReports(1, true, func(s *simserver.Server) { request = s.Lookup(testPrompt(1)) })
		prefetching := make(chan struct{})
		signal := sync.OnceFunc(func() { close(prefetching) })
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil {
				signal()
			}
			return nil, nil
		})
		id := f.move(0, 1, testPrompt(1))
		<-prefetching

		// A repair indexes the temporary copy, and the leader changes before the move has recorded that.
		f.addToL1Index(1, f.l1Backend(1), f.newMove("", 0, 1, testPrompt(1)).Keys)
		f.elect()

		f.wantResult(id, "failed incomplete, deleted 0, skipped 0, unconfirmed 4")
		request.Abort()
		f.wantHolders(testPrompt(1), 0)
	})
}

// addToL1Index commits an index repair that adds keys to the L1 of a server with an event gap.
func (f *jobFleet) addToL1Index(server int, backend string, keys []chunks.Key) {
	f.t.Helper()
	stream, _ := f.dir.StreamState(serverID(server))
	entry := directory.L1Repair{Stream: stream.StreamRef, Backend: backend, Change: directory.KeepGap}
	entry.Add.Families, entry.Add.Runs = coordinator.Runs(keys, slices.Repeat([]int64{chunkBytes}, len(keys)))
	applied, err := f.state.Propose(f.t.Context(), coordinator.EncodeL1Repair(entry))
	f.check(err)
	if result, err := coordinator.DecodeL1Repaired(applied.Result); err != nil || !result.Applied {
		f.t.Fatalf("the index repair of server %d was rejected, want it applied", server)
	}
}

// l1Backend returns the backend of a server's L1.
func (f *jobFleet) l1Backend(server int) string {
	f.t.Helper()
	for _, capacity := range f.dir.Capacities() {
		if capacity.Instance == serverID(server) && capacity.Tier == chunks.L1 {
			return capacity.Backend
		}
	}
	f.t.Fatalf("server %d has declared no L1", server)
	return ""
}

func TestJob_WritesNoIndexRepairBelowLevel4(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.setLevel(registry.Level3)
		f.store(0, 1, 1)
		f.loseReportsAtFirstPrefetch(1500 * time.Millisecond)
		f.await(f.drain(0))
		if keys := f.dir.Chunks().L1Keys(serverID(1)); keys != 0 {
			t.Errorf("the directory lists %d keys in the target's L1, want 0", keys)
		}
	})
}

func TestJob_WritesNoIndexRepairIfTargetHasTwoL1Backends(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.loseReports(1, true, func(s *simserver.Server) { s.Store(testPrompt(1)) })
		f.addToL1Index(1, "devdax", f.newMove("", 0, 1, testPrompt(2)).Keys[:1])
		f.wantResult(f.drain(0), "failed nothing_copied, copied 0, not_loaded 400, saved 0.00")
		if got := f.dir.Chunks().L1Keys(serverID(1)); got != 1 {
			t.Errorf("the directory lists %d keys in the target's L1, want 1", got)
		}
	})
}
