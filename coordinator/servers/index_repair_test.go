package servers

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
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
// The function then is called at the end of the outage, unless it is nil.
func (f *jobFleet) loseReportsAtFirstPrefetch(outage time.Duration, then func()) {
	var once sync.Once
	f.setIntercept(func(server string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
		if prefetch == nil || server != serverID(1) {
			return nil, nil
		}
		once.Do(func() {
			f.sim.Server(1).LoseReports(true)
			time.AfterFunc(outage, func() {
				f.sim.Server(1).LoseReports(false)
				if then != nil {
					then()
				}
			})
		})
		return nil, nil
	})
}

// wantExactIndex checks that the directory lists as many keys in a server's L1 as the server holds.
func (f *jobFleet) wantExactIndex(server int) {
	f.t.Helper()
	f.awaitReports()
	got := f.dir.Chunks().L1Keys(serverID(server))
	if want := int64(f.sim.Server(server).Stats().L1); got != want {
		f.t.Errorf("the directory lists %d keys in the L1 of server %d, want %d", got, server, want)
	}
}

// jobsToServer1 starts each kind of job, so that it copies prompt 1 from server 0 to server 1.
var jobsToServer1 = map[string]struct {
	start func(f *jobFleet) string
	want  string
}{
	"drain":   {func(f *jobFleet) string { return f.drain(0) }, "done, copied 400, saved 1.00"},
	"warm-up": {func(f *jobFleet) string { return f.warm(1) }, "done, copied 400"},
	"move":    {func(f *jobFleet) string { return f.move(0, 1, testPrompt(1)) }, "done, deleted 4, skipped 0"},
}

func TestJob_IndexesCopiesWhoseStoreEventsWereLost(t *testing.T) {
	for name, job := range jobsToServer1 {
		for _, outage := range []time.Duration{1500 * time.Millisecond, 8 * time.Second, 18 * time.Second} {
			t.Run(fmt.Sprint(name, "/", outage), func(t *testing.T) {
				withJobFleet(t, 2, nil, func(f *jobFleet) {
					f.store(0, 1, 1)
					f.loseReportsAtFirstPrefetch(outage, nil)
					// The preStop hook waits 25 s for a drain.
					if took, limit := f.wantResult(job.start(f), job.want), outage+18*time.Second; took > limit {
						t.Errorf("the job took %v, want at most %v", took, limit)
					}
					f.wantHeld(1, 1, 1, 1)
					f.wantExactIndex(1)
					if deletes := f.sim.Server(1).Stats().Deletes; deletes != 0 {
						t.Errorf("the target received %d delete requests, want 0", deletes)
					}

					f.sim.Server(1).Evict(testPrompt(1))
					f.wantExactIndex(1)
				})
			})
		}
	}
}

func TestJob_NextLeaderIndexesCopiesWhoseStoreEventsWereLost(t *testing.T) {
	for name, job := range jobsToServer1 {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.store(0, 1, 1)
				outageEnded := make(chan struct{})
				f.loseReportsAtFirstPrefetch(1500*time.Millisecond, func() { close(outageEnded) })
				id := job.start(f)
				<-outageEnded
				f.elect()
				f.wantResult(id, job.want)
				f.wantExactIndex(1)
			})
		})
	}
}

func TestDrain_RollingRestartKeepsPromptsAfterLostStoreEvents(t *testing.T) {
	const prompts = 100 // more than maxIndexRepairs
	const ranks = 2
	withJobFleet(t, 2, func(_ int, o *simserver.Options) { o.Ranks = ranks }, func(f *jobFleet) {
		f.store(0, 1, prompts)
		f.loseReportsAtFirstPrefetch(2500*time.Millisecond, nil)
		want := fmt.Sprintf("done, copied %d, saved 1.00", prompts*ranks*promptBytes)
		f.wantResult(f.drain(0), want)
		f.wantExactIndex(1)

		f.check(f.sim.Restart(f.t.Context(), 0))
		time.Sleep(peerAttachGrace)
		f.wantResult(f.drain(1), want+", index incomplete")
		f.wantHeld(1, prompts, prompts, 0)
	})
}

func TestJob_NeverReliesOnTemporaryCopyWhoseStoreEventWasLost(t *testing.T) {
	for name, want := range map[string]string{
		"drain": "failed nothing_copied, copied 400, unconfirmed 400, saved 0.00",
		"move":  "failed incomplete, deleted 0, skipped 0, unconfirmed 4",
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.store(0, 1, 1)
				var request *simserver.Request
				f.loseReports(1, true, func(s *simserver.Server) { request = s.Lookup(testPrompt(1)) })
				id := jobsToServer1[name].start(f)
				// The target keeps reporting, so a drain cannot compare the target's key count with the directory's.
				for i := 0; i < 300 && !f.finished(id); i++ {
					f.sim.Server(1).Serve(testPrompt(2))
					time.Sleep(time.Second)
				}
				f.wantResult(id, want)
				request.Abort()
				f.wantExactIndex(1)
				f.wantHolders(testPrompt(1), 0)
			})
		})
	}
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

func TestJob_DoesNotIndexCopiesThatTheTargetHasEvicted(t *testing.T) {
	for name, job := range jobsToServer1 {
		for evictAfter := time.Second; evictAfter < 9*time.Second; evictAfter += 700 * time.Millisecond {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.store(0, 1, 1)
				f.loseReportsAtFirstPrefetch(2500*time.Millisecond, nil)
				id := job.start(f)
				time.Sleep(evictAfter)
				f.sim.Server(1).Evict(testPrompt(1))
				finishedFirst := f.finished(id)
				f.await(id)
				f.wantExactIndex(1)
				result := f.describe(id)
				claimsCopy := name != "warm-up" && !finishedFirst && strings.HasPrefix(result, "done")
				if claimsCopy && f.countHeld(1, 1, 1) == 0 {
					t.Errorf("%s with an eviction after %v: got %s, but the target lacks the prompt",
						name, evictAfter, result)
				}
			})
		}
	}
}

func TestJob_WritesNoIndexRepairBelowLevel4(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.setLevel(registry.Level3)
		f.store(0, 1, 1)
		f.loseReportsAtFirstPrefetch(1500*time.Millisecond, nil)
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
