package jobs_test

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/registry"
)

// The indexes of the two servers in these tests.
const sourceServer, targetServer = 0, 1

func TestMove_NeverReliesOnTemporaryCopy(t *testing.T) {
	for _, hasStatus := range []bool{true, false} {
		for _, lookupBefore := range []time.Duration{0, 5 * time.Second} {
			for _, requestWaits := range []time.Duration{time.Second, 10 * time.Second, 4 * time.Minute} {
				t.Run(fmt.Sprint(hasStatus, lookupBefore, requestWaits), func(t *testing.T) {
					withFleet(t, 2, nil, func(f *fleet) {
						f.noStatus = !hasStatus
						checkMoveDuringRequest(f, lookupBefore, requestWaits)
					})
				})
			}
		}
	}
}

// checkMoveDuringRequest moves a prompt to a server on which a request holds a temporary copy of it. The request starts
// lookupBefore the move, and is aborted requestWaits after the start of the move.
func checkMoveDuringRequest(f *fleet, lookupBefore, requestWaits time.Duration) {
	prompt := testPrompt(1)
	f.onServer(sourceServer).store(onePrompt(1))
	abort := f.Server(targetServer).Lookup(prompt)
	f.Run(lookupBefore)
	f.After(requestWaits, abort)
	id := f.move(sourceServer, targetServer, prompt)

	switch {
	case f.noStatus && requestWaits < 2*directory.ReportLag:
		// Without a count of temporary copies, the move cannot tell who loaded the chunks after their delete.
		f.Await(id)
		f.Run(time.Minute)
		if !slices.Contains(f.Holders(prompt, sourceServer, targetServer), targetServer) {
			f.t.Errorf("the target lacks the prompt after the move: %s", f.Describe(id))
		}
	case requestWaits < time.Minute:
		f.WantResult(id, "done, deleted 4, skipped 0")
		f.WantHolders(prompt, targetServer)
	default: // The request outlasts the move, so the source keeps its copy.
		want := "failed incomplete, deleted 0, skipped 0, unconfirmed 4"
		if f.noStatus {
			want = "done, deleted 0, skipped 4, unconfirmed 4"
		}
		f.WantResult(id, want)
		f.Run(requestWaits)
		f.WantHolders(prompt, sourceServer)
	}
}

func TestMove_ReportsUnconfirmedPrefix(t *testing.T) {
	for keep, want := range map[bool]string{
		false: "done, deleted 4, skipped 4, unconfirmed 4",
		true:  "done, deleted 0, skipped 0, unconfirmed 4",
	} {
		withFleet(t, 2, nil, func(f *fleet) {
			prompt := longPrompt(1, 2*promptChunks)
			f.Server(sourceServer).Store(prompt)
			f.Run(5 * time.Second)
			f.Server(targetServer).Lookup(testPrompt(1))
			f.Run(5 * time.Second)

			id := f.StartMove(sourceServer, targetServer, prompt, simulation.MoveOptions{KeepSource: keep})
			f.WantResult(id, want)
		})
	}
}

func TestMove_NoticesRequestThatOvertakesItsPrefetch(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(sourceServer).store(onePrompt(1))
		var once sync.Once
		f.onPrefetch = func(string, *plan.Prompt) error {
			once.Do(func() { f.After(2*time.Minute, f.Server(targetServer).Lookup(testPrompt(1))) })
			return nil
		}
		id := f.move(sourceServer, targetServer, testPrompt(1))
		f.WantRunning(id, 110*time.Second)
		f.WantResult(id, "done, deleted 4, skipped 0")
		f.WantHolders(testPrompt(1), targetServer)
	})
}

func TestMove_KeepsSourceIfTemporaryCopyReplacesConfirmedOneDuringBacklog(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(sourceServer).store(onePrompt(1))
		target, replaced := f.Server(targetServer), false
		f.onPrefetch = func(string, *plan.Prompt) error {
			if !replaced && target.Holds(testPrompt(1)) { // This is the last check before the delete.
				replaced = true
				target.DelayReports(true)
				target.Evict(testPrompt(1))
				f.After(10*time.Second, target.Lookup(testPrompt(1)))
			}
			return nil
		}
		id := f.move(sourceServer, targetServer, testPrompt(1))
		f.WantRunning(id, 20*time.Second)
		if !replaced || !f.Server(sourceServer).Holds(testPrompt(1)) {
			f.t.Fatalf("replaced = %v, and the source must still have the prompt: %s", replaced, f.Describe(id))
		}
		target.DelayReports(false)
		f.WantResult(id, "done, deleted 4, skipped 0")
		f.WantHolders(testPrompt(1), targetServer)
	})
}

func TestMove_SucceedsBesideUnrelatedTraffic(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(sourceServer).store(promptRange(1, 2))
		f.Server(targetServer).Lookup(testPrompt(2))
		id := f.move(sourceServer, targetServer, testPrompt(1))
		for n := 10; !f.Finished(id) && n < 200; n++ {
			f.Server(targetServer).Store(testPrompt(n))
			f.Run(time.Second)
			f.Server(targetServer).Evict(testPrompt(n))
		}
		f.WantResult(id, "done, deleted 4, skipped 0")
		f.WantHolders(testPrompt(1), targetServer)
	})
}

func TestMove_DoesNotTrustIndexAfterLostEviction(t *testing.T) {
	for _, gapIsVisible := range []bool{true, false} {
		withFleet(t, 2, func(_ int, o *options) { o.Link = promptBytes / 8 }, func(f *fleet) {
			f.onServer(sourceServer).store(onePrompt(1))
			f.onServer(targetServer).store(onePrompt(1))
			f.loseReports(targetServer, gapIsVisible, func(s simulation.Server) { s.Evict(testPrompt(1)) })
			f.WantResult(f.move(sourceServer, targetServer, testPrompt(1)), "done, deleted 4, skipped 0")
			f.WantHolders(testPrompt(1), targetServer)
		})
	}
}

func TestMove_KeepsItsIDAcrossLeaderChanges(t *testing.T) {
	// Elect at every point of the move, also for servers whose status cannot prove anything.
	for delay := time.Duration(0); delay < 8*time.Second; delay += 450 * time.Millisecond {
		withFleet(t, 2, func(_ int, o *options) { o.Link = promptBytes / 2 }, func(f *fleet) {
			f.noStatus = true
			f.onServer(sourceServer).store(onePrompt(1))
			id := f.move(sourceServer, targetServer, testPrompt(1))
			f.Run(delay)
			f.Elect()
			f.Await(id)
			if f.job(id).Result.State != registry.EventDone {
				t.Errorf("election after %v: got %s, want done", delay, f.Describe(id))
			}
			f.WantHolders(testPrompt(1), targetServer)
		})
	}
}

func TestMove_ChecksTargetAgainWhileKeysStayLocked(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		prompt := longPrompt(1, 2*promptChunks)
		f.Server(sourceServer).Store(prompt)
		f.AwaitReports()
		unlock := f.Server(sourceServer).Lookup(testPrompt(1))
		id := f.move(sourceServer, targetServer, prompt)
		f.RunUntil(time.Minute, func() bool { return !f.Server(sourceServer).Holds(prompt) })

		f.Server(targetServer).LoseReports(true)
		f.Server(targetServer).Evict(prompt)
		f.After(4400*time.Millisecond, unlock)
		f.WantResult(id, "done, deleted 4, skipped 4")
		f.onServer(sourceServer).wantAll(onePrompt(1))
	})
}

// The last check succeeds, but its polls fail until the target has evicted the prompt without a report.
func TestMove_DoesNotRelyOnAnOldCheckOfItsTarget(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(sourceServer).store(onePrompt(1))
		id := f.move(sourceServer, targetServer, testPrompt(1))
		f.RunUntil(time.Minute, func() bool { return f.job(id).MoveProgress.ClaimsSource })
		failsPolls := true
		f.Intercept(func(action plan.Action) bool {
			_, isPoll := action.(*plan.Poll)
			return isPoll && failsPolls
		})
		f.Run(5 * time.Second)
		f.Server(targetServer).LoseReports(true)
		f.Server(targetServer).Evict(testPrompt(1))
		f.Run(10 * time.Second)
		failsPolls = false
		f.Await(id)
		if !f.Server(sourceServer).Holds(testPrompt(1)) && !f.Server(targetServer).Holds(testPrompt(1)) {
			t.Errorf("got %s, and no server has the prompt", f.Describe(id))
		}
	})
}

// slowPrefetches makes every prefetch take at least the given time, even if it has nothing to load.
func (f *fleet) slowPrefetches(duration time.Duration) {
	var submitted time.Time
	f.Intercept(func(action plan.Action) (handled bool) {
		switch action.(type) {
		case *plan.Prefetch:
			submitted = f.Now()
		case *plan.Poll:
			return f.Now().Sub(submitted) < duration
		}
		return false
	})
}

func TestMove_CompletesWithSlowTarget(t *testing.T) {
	for _, duration := range []time.Duration{6 * time.Second, 20 * time.Second, time.Minute} {
		for _, locked := range []bool{false, true} {
			t.Run(fmt.Sprintf("%v,locked=%t", duration, locked), func(t *testing.T) {
				withFleet(t, 2, nil, func(f *fleet) {
					f.onServer(sourceServer).store(onePrompt(1))
					f.slowPrefetches(duration)
					id := f.move(sourceServer, targetServer, testPrompt(1))
					if locked { // The lock lasts long enough for the move to check its target again.
						unlock := f.Server(sourceServer).Lookup(testPrompt(1))
						f.RunUntil(time.Hour, func() bool { return f.job(id).MoveProgress.DeleteStarted })
						f.After(3*time.Second, unlock)
					}
					f.WantResult(id, "done, deleted 4, skipped 0")
					f.WantHolders(testPrompt(1), targetServer)
				})
			})
		}
	}
}

func TestMove_RetriesLockedKeysAndReportsTheRest(t *testing.T) {
	for lockedFor, want := range map[time.Duration]string{
		4 * time.Second: "done, deleted 4, skipped 0",
		time.Minute:     "done, deleted 0, skipped 4",
	} {
		withFleet(t, 2, nil, func(f *fleet) {
			f.onServer(sourceServer).store(onePrompt(1))
			f.After(lockedFor, f.Server(sourceServer).Lookup(testPrompt(1)))
			f.WantResult(f.move(sourceServer, targetServer, testPrompt(1)), want)
			f.Run(lockedFor)
		})
	}
}

// The prompt has 128 chunks of 80 MiB, as 32,000 tokens of a 70B model do.
func TestMove_SizesRequestsToFitTheLoadDeadline(t *testing.T) {
	const mib = 1 << 20
	for link, maxRequests := range map[int64]int{20 * mib: 130, 100 * mib: 40, 10_000 * mib: 12} {
		configure := func(_ int, o *options) { o.ObjectBytes, o.Link = 80*mib, link }
		withFleet(t, 2, configure, func(f *fleet) {
			prompt := longPrompt(1, 128)
			f.Server(sourceServer).Store(prompt)
			f.AwaitReports()
			id := f.StartMove(sourceServer, targetServer, prompt, simulation.MoveOptions{Timeout: time.Hour})
			f.WantResult(id, "done, deleted 128, skipped 0")
			timeouts := f.Server(targetServer).Cache().Counters().LoadTimeouts
			if timeouts > 0 || f.prefetchesTo(targetServer) > maxRequests {
				t.Errorf("%d MiB/s: got %d load timeouts in %d requests, want none in at most %d",
					link/mib, timeouts, f.prefetchesTo(targetServer), maxRequests)
			}
		})
	}
}

func TestMove_FromDrainedServerWaitsUntilItIsAPeerAgain(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(sourceServer).store(onePrompt(1))
		f.Await(f.drain(sourceServer))
		f.Run(time.Minute)
		f.onServer(sourceServer).store(onePrompt(2))
		f.WantResult(f.move(sourceServer, targetServer, testPrompt(2)), "done, deleted 4, skipped 0")
	})
}
