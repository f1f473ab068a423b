package jobs_test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// This file tests jobs whose target loses the store events of the chunks that it has loaded.

// loseReportsAtFirstPrefetch makes server 1 lose its reports for a duration, beginning with its first prefetch.
// The function then is called at the end of the outage, unless it is nil.
func (f *fleet) loseReportsAtFirstPrefetch(outage time.Duration, then func()) {
	var once sync.Once
	f.onPrefetch = func(server string, _ *plan.Prompt) error {
		if server != serverID(1) {
			return nil
		}
		once.Do(func() {
			f.Server(1).LoseReports(true)
			f.After(outage, func() {
				f.Server(1).LoseReports(false)
				if then != nil {
					then()
				}
			})
		})
		return nil
	}
}

// wantExactIndex checks that the directory lists as many keys in a server's L1 as the server holds.
func (f *fleet) wantExactIndex(server int) {
	f.t.Helper()
	f.AwaitReports()
	got := f.Directory().Chunks().L1Keys(serverID(server))
	if want := int64(f.Server(server).Cache().Len(mpmodel.L1)); got != want {
		f.t.Errorf("the directory lists %d keys in the L1 of server %d, want %d", got, server, want)
	}
}

func TestJob_IndexesCopiesWhoseStoreEventsWereLost(t *testing.T) {
	for name, job := range jobsToServer1 {
		for _, outage := range []time.Duration{1500 * time.Millisecond, 8 * time.Second, 18 * time.Second} {
			t.Run(fmt.Sprint(name, "/", outage), func(t *testing.T) {
				withFleet(t, 2, nil, func(f *fleet) {
					f.onServer(0).store(onePrompt(1))
					f.loseReportsAtFirstPrefetch(outage, nil)
					// The preStop hook waits 25 s for a drain.
					if took, limit := f.WantResult(job.start(f), job.want), outage+18*time.Second; took > limit {
						t.Errorf("the job took %v, want at most %v", took, limit)
					}
					f.onServer(1).wantAll(onePrompt(1))
					f.wantExactIndex(1)
					if deletes := f.Server(1).Cache().Counters().Deletes; deletes != 0 {
						t.Errorf("the target received %d delete requests, want 0", deletes)
					}

					f.Server(1).Evict(testPrompt(1))
					f.wantExactIndex(1)
				})
			})
		}
	}
}

func TestJob_NextLeaderIndexesCopiesWhoseStoreEventsWereLost(t *testing.T) {
	for name, job := range jobsToServer1 {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 2, nil, func(f *fleet) {
				f.onServer(0).store(onePrompt(1))
				outageEnded := false
				f.loseReportsAtFirstPrefetch(1500*time.Millisecond, func() { outageEnded = true })
				id := job.start(f)
				f.RunUntil(time.Minute, func() bool { return outageEnded })
				f.Elect()
				f.WantResult(id, job.want)
				f.wantExactIndex(1)
			})
		})
	}
}

func TestDrain_RollingRestartKeepsPromptsAfterLostStoreEvents(t *testing.T) {
	const prompts = 100 // more than maxIndexRepairs
	const ranks = 2
	withFleet(t, 2, func(_ int, o *options) { o.Engines[0].Ranks = ranks }, func(f *fleet) {
		f.onServer(0).store(promptRange(1, prompts))
		f.loseReportsAtFirstPrefetch(2500*time.Millisecond, nil)
		want := fmt.Sprintf("done, copied %d, saved 1.00", prompts*ranks*promptBytes)
		f.WantResult(f.drain(0), want)
		f.wantExactIndex(1)

		f.Server(0).Restart()
		f.Run(peerAttachGrace)
		f.WantResult(f.drain(1), want+", index incomplete")
		f.onServer(0).wantAll(promptRange(1, prompts))
	})
}

func TestJob_NeverReliesOnTemporaryCopyWhoseStoreEventWasLost(t *testing.T) {
	for name, want := range map[string]string{
		"drain": "failed nothing_copied, copied 400, unconfirmed 400, saved 0.00",
		"move":  "failed incomplete, deleted 0, skipped 0, unconfirmed 4",
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 2, nil, func(f *fleet) {
				f.onServer(0).store(onePrompt(1))
				var abort func()
				f.loseReports(1, true, func(s simulation.Server) { abort = s.Lookup(testPrompt(1)) })
				id := jobsToServer1[name].start(f)
				// The target keeps reporting, so a drain cannot compare the target's key count with the directory's.
				for i := 0; i < 300 && !f.Finished(id); i++ {
					f.Server(1).Serve(testPrompt(2))
					f.Run(time.Second)
				}
				f.WantResult(id, want)
				abort()
				f.wantExactIndex(1)
				f.WantHolders(testPrompt(1), 0)
			})
		})
	}
}

func TestJob_DoesNotIndexCopiesThatTheTargetHasEvicted(t *testing.T) {
	for name, job := range jobsToServer1 {
		for evictAfter := time.Second; evictAfter < 9*time.Second; evictAfter += 700 * time.Millisecond {
			withFleet(t, 2, nil, func(f *fleet) {
				f.onServer(0).store(onePrompt(1))
				f.loseReportsAtFirstPrefetch(2500*time.Millisecond, nil)
				id := job.start(f)
				f.Run(evictAfter)
				f.Server(1).Evict(testPrompt(1))
				finishedFirst := f.Finished(id)
				f.Await(id)
				f.wantExactIndex(1)
				result := f.Describe(id)
				claimsCopy := name != "warm-up" && !finishedFirst && strings.HasPrefix(result, "done")
				if claimsCopy && f.onServer(1).count(onePrompt(1)) == 0 {
					t.Errorf("%s with an eviction after %v: got %s, but the target lacks the prompt",
						name, evictAfter, result)
				}
			})
		}
	}
}

// addToL1Index commits an index repair that adds keys to the L1 of a server with an event gap.
func (f *fleet) addToL1Index(server int, backend string, keys []chunks.Key) {
	f.t.Helper()
	stream, _ := f.Directory().StreamState(serverID(server))
	entry := directory.L1Repair{Stream: stream.StreamRef, Backend: backend, Change: directory.KeepGap}
	entry.Add.Families, entry.Add.Runs = mpfsm.Runs(keys, slices.Repeat([]int64{chunkBytes}, len(keys)))
	applied := f.Commit(mpfsm.EncodeL1Repair(entry))
	if result, err := mpfsm.DecodeL1Repaired(applied); err != nil || !result.Applied {
		f.t.Fatalf("the index repair of server %d was rejected, want it applied", server)
	}
}

// l1Backend returns the backend of a server's L1.
func (f *fleet) l1Backend(server int) string {
	f.t.Helper()
	for _, capacity := range f.Directory().Capacities() {
		if capacity.Instance == serverID(server) && capacity.Tier == chunks.L1 {
			return capacity.Backend
		}
	}
	f.t.Fatalf("server %d has declared no L1", server)
	return ""
}

func TestMove_NextLeaderDistrustsChunksThatAnIndexRepairMayHaveAdded(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		var abort func()
		f.loseReports(1, true, func(s simulation.Server) { abort = s.Lookup(testPrompt(1)) })
		id := f.move(0, 1, testPrompt(1))
		f.RunUntil(time.Minute, func() bool { return f.prefetchesTo(1) > 0 })

		// A repair indexes the temporary copy, and the leader changes before the move has recorded that.
		f.addToL1Index(1, f.l1Backend(1), f.Server(1).Keys(testPrompt(1)))
		f.Elect()

		f.WantResult(id, "failed incomplete, deleted 0, skipped 0, unconfirmed 4")
		abort()
		f.WantHolders(testPrompt(1), 0)
	})
}

func TestJob_WritesNoIndexRepairIfTargetHasTwoL1Backends(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.loseReports(1, true, func(s simulation.Server) { s.Store(testPrompt(1)) })
		f.addToL1Index(1, "devdax", f.Server(1).Keys(testPrompt(2))[:1])
		f.WantResult(f.drain(0), "failed nothing_copied, copied 0, not_loaded 400, saved 0.00")
		if got := f.Directory().Chunks().L1Keys(serverID(1)); got != 1 {
			t.Errorf("the directory lists %d keys in the target's L1, want 1", got)
		}
	})
}
