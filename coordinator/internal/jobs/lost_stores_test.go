package jobs_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/coordinator/internal/simulation"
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
	f.awaitReports()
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
					f.store(0, 1, 1)
					f.loseReportsAtFirstPrefetch(outage, nil)
					// The preStop hook waits 25 s for a drain.
					if took, limit := f.wantResult(job.start(f), job.want), outage+18*time.Second; took > limit {
						t.Errorf("the job took %v, want at most %v", took, limit)
					}
					f.wantHeld(1, 1, 1, 1)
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
				f.store(0, 1, 1)
				outageEnded := false
				f.loseReportsAtFirstPrefetch(1500*time.Millisecond, func() { outageEnded = true })
				id := job.start(f)
				f.RunUntil(time.Minute, func() bool { return outageEnded })
				f.Elect()
				f.wantResult(id, job.want)
				f.wantExactIndex(1)
			})
		})
	}
}

func TestDrain_RollingRestartKeepsPromptsAfterLostStoreEvents(t *testing.T) {
	const prompts = 100 // more than maxIndexRepairs
	const ranks = 2
	withFleet(t, 2, func(_ int, o *options) { o.Engines[0].Ranks = ranks }, func(f *fleet) {
		f.store(0, 1, prompts)
		f.loseReportsAtFirstPrefetch(2500*time.Millisecond, nil)
		want := fmt.Sprintf("done, copied %d, saved 1.00", prompts*ranks*promptBytes)
		f.wantResult(f.drain(0), want)
		f.wantExactIndex(1)

		f.Server(0).Restart()
		f.Run(peerAttachGrace)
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
			withFleet(t, 2, nil, func(f *fleet) {
				f.store(0, 1, 1)
				var abort func()
				f.loseReports(1, true, func(s simulation.Server) { abort = s.Lookup(testPrompt(1)) })
				id := jobsToServer1[name].start(f)
				// The target keeps reporting, so a drain cannot compare the target's key count with the directory's.
				for i := 0; i < 300 && !f.finished(id); i++ {
					f.Server(1).Serve(testPrompt(2))
					f.Run(time.Second)
				}
				f.wantResult(id, want)
				abort()
				f.wantExactIndex(1)
				f.wantHolders(testPrompt(1), 0)
			})
		})
	}
}

func TestJob_DoesNotIndexCopiesThatTheTargetHasEvicted(t *testing.T) {
	for name, job := range jobsToServer1 {
		for evictAfter := time.Second; evictAfter < 9*time.Second; evictAfter += 700 * time.Millisecond {
			withFleet(t, 2, nil, func(f *fleet) {
				f.store(0, 1, 1)
				f.loseReportsAtFirstPrefetch(2500*time.Millisecond, nil)
				id := job.start(f)
				f.Run(evictAfter)
				f.Server(1).Evict(testPrompt(1))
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
