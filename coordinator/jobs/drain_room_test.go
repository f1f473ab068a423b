package jobs_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// This file tests which chunks a drain takes on, and what they displace. Capacities are in chunks. A prompt has 4
// chunks of 100 bytes, and a job fills 64% of a target, so a server with a capacity of 100 takes 16 prompts.

func TestDrain_DisplacesSecondCopiesOfWarmUp(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 100), func(f *fleet) {
		f.onServer(1).store(promptRange(1, 16))
		f.onServer(2).store(promptRange(21, 36))
		f.Await(f.warm(0))
		f.Await(f.drain(1))
		f.AwaitReports()
		f.onServers(0, 2).wantAll(promptRange(1, 16))
		f.onServers(0, 2).wantAll(promptRange(21, 36))
	})
}

func TestDrain_KeepsOldLastCopiesBeforeNewSecondCopies(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 100), func(f *fleet) {
		f.onServer(1).store(promptRange(11, 14)) // LRU would evict these first.
		f.onServer(1).store(promptRange(21, 32))
		f.onServer(2).store(promptRange(21, 37))
		f.onServer(0).store(promptRange(1, 8))
		f.Server(2).SetConnected(false)
		f.WantResult(f.drain(0), "done, copied 3200, saved 1.00")
		f.onServer(1).wantCount(12, promptRange(1, 14))
		f.onServer(2).wantAll(promptRange(21, 37))
	})
}

// storeSpareCopies stores prompts on server 1 whose last copies are on server 2, which takes no loads.
func (f *fleet) storeSpareCopies(first, last int) {
	f.onServer(1).store(promptRange(first, last))
	f.onServer(2).store(promptRange(first, last))
	f.onServer(2).store(promptRange(10_000, 10_000+5*(last-first))) // Server 2 has the higher share of unique data.
	f.Server(2).SetConnected(false)
}

func TestDrain_DoesNotReorderChunksOlderThanItsOwn(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 16_000), func(f *fleet) {
		f.onServer(1).store(promptRange(11, 14))
		f.Run(40 * time.Minute)
		f.onServer(0).store(promptRange(1, 4))
		f.onServer(1).store(promptRange(15, 16))
		f.storeSpareCopies(21, 30)
		f.WantResult(f.drain(0), "done, copied 1600, saved 1.00")
		if got := f.prefetched(1); !slices.Contains(got, 15) || slices.Contains(got, 11) {
			t.Errorf("got prefetches of %v, want the recent prompt 15 and not the old prompt 11", got)
		}
	})
}

func TestDrain_RemembersAgesOfReorderedChunks(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 16_000), func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.Run(10 * time.Minute)
		f.onServer(1).store(promptRange(31, 42))
		f.Run(40 * time.Minute)
		f.onServer(0).store(promptRange(2, 3))
		f.storeSpareCopies(21, 24)
		stored := false
		f.onPrefetch = func(server string, _ *plan.Prompt) error {
			if server == serverID(1) && !stored { // The second pass finds these.
				stored = true
				f.Server(0).Store(testPrompt(4))
				f.Server(0).Store(testPrompt(5))
			}
			return nil
		}
		f.Await(f.drain(0))
		if got := f.prefetched(1); !slices.Contains(got, 31) {
			t.Fatalf("got prefetches of %v, want the old prompts to be reordered", got)
		}
		f.onServer(1).wantAll(promptRange(2, 5))
	})
}

func TestDrain_ReordersMostRecentChunksWithinBudget(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 16_000, 20_000), func(f *fleet) {
		f.onServer(0).store(promptRange(1, 2))
		f.onServer(1).store(promptRange(1001, 2900))
		f.Run(time.Minute)
		f.onServer(1).store(promptRange(2901, 3000))
		f.storeSpareCopies(5001, 5600)
		if took := f.WantResult(f.drain(0), "done, copied 800, saved 1.00"); took > 12*time.Second {
			t.Errorf("the drain took %v, want at most 12s", took)
		}
		got := f.prefetched(1)
		last := got[max(len(got)-110, 0):] // the 100 recent prompts, with a margin for the drain's own requests
		for n := 2901; n <= 3000; n++ {
			if !slices.Contains(last, n) {
				t.Fatalf("the recent prompt %d is not among the last to be reordered: %v", n, got)
			}
		}
	})
}

func TestDrain_KeepsLoadingWhileTargetIsReordered(t *testing.T) {
	withFleet(t, 4, withCapacities(100, 4000, 16_000, 7), func(f *fleet) {
		f.Server(0).Store(longPrompt(1, 8)) // It comes first, and does not fit on server 3.
		f.Server(0).Serve(longPrompt(1, 8))
		f.onServer(0).store(onePrompt(2))
		f.onServer(1).store(promptRange(1001, 1500))
		f.storeSpareCopies(5001, 5150)
		id := f.start(registry.CommandDrain, 0, directory.CopySpec{MaxRequests: 1})
		for f.onServer(3).count(onePrompt(2)) == 0 && !f.Finished(id) {
			f.Run(10 * time.Millisecond)
		}
		if sent := f.prefetchesTo(1); sent > 20 {
			t.Errorf("server 3 got its prompt after %d prefetches on server 1, want it not to wait for them", sent)
		}
		f.WantResult(id, "done, copied 1200, saved 1.00")
	})
}

func TestDrain_DoesNotTakeSharedBeginningsForRoom(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 100), func(f *fleet) {
		f.onServer(0).store(promptRange(1, 8))
		for server := 1; server <= 2; server++ {
			for n := range 8 {
				f.Server(server).Store(append(longPrompt(50, 32), testPrompt(100*server+n)...))
			}
		}
		f.AwaitReports()
		f.WantResult(f.drain(0), "failed nothing_copied, copied 0, no_room 3200, saved 0.00")
		if sent := f.prefetchesTo(1) + f.prefetchesTo(2); sent != 0 {
			t.Errorf("got %d prefetches, want 0", sent)
		}
	})
}

func TestDrain_RetryOfFailedLoadNeedsRoom(t *testing.T) {
	withFleet(t, 2, withCapacities(100, 14), func(f *fleet) {
		f.onServer(0).store(promptRange(1, 4))
		attempts := 0
		f.onPrefetch = func(string, *plan.Prompt) error {
			attempts++
			if attempts == 1 {
				return errNoop
			}
			return nil
		}
		id := f.start(registry.CommandDrain, 0, directory.CopySpec{MaxRequests: 1})
		f.WantResult(id, "done, copied 800, no_room 800, saved 0.50")
	})
}

func TestDrain_DisplacesOlderChunksOfFullServers(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 100), func(f *fleet) {
		for minute := range 6 { // Every server is 72 % full.
			for server := range 3 {
				first := 100*(server+1) + 3*minute
				f.onServer(server).store(promptRange(first, first+2))
			}
			f.Run(time.Minute - 3*directory.ReportLag)
		}
		f.Await(f.drain(0))
		f.AwaitReports()
		// The fleet keeps at least the nine prompts that each server stored in the last three minutes.
		for server := range 3 {
			first := 100*(server+1) + 3*3 // the first prompt of minute 3
			f.onServers(1, 2).wantAll(promptRange(first, first+8))
		}
	})
}

func TestDrain_PrefersFreeRoomToDisplacing(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 100), func(f *fleet) {
		f.onServer(1).store(promptRange(21, 36))
		f.Run(10 * time.Minute)
		f.onServer(0).store(promptRange(1, 12))
		f.Server(2).Restart()
		f.WantResult(f.drain(0), "done, copied 4800, saved 1.00")
		f.onServer(2).wantAll(promptRange(1, 12))
		f.onServer(1).wantAll(promptRange(21, 36))
	})
}

func TestJob_WaitsForLazilyAllocatedL1(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		lazy := func(i int, o *options) {
			if i == 1 {
				o.L1Objects, o.InitialL1Objects, o.L1Growth = 200, 40, 2
			}
		}
		withFleet(t, 2, lazy, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 30))
			f.Server(1).Restart()
			f.WantResult(job.start(f), strings.Replace(job.want, "400", "12000", 1))
			if evicted := f.Server(1).Cache().Counters().Evicted; evicted != 0 {
				t.Errorf("%s: the target evicted %d chunks, want 0", name, evicted)
			}
		})
	}
}

func TestWarm_LeavesRoomForRunningDrain(t *testing.T) {
	withFleet(t, 3, withCapacities(100, 100, 100), func(f *fleet) {
		f.onServer(1).store(promptRange(1, 12))
		f.onServer(2).store(promptRange(21, 36))
		for range 3 {
			for n := 21; n <= 36; n++ {
				f.Server(2).Serve(testPrompt(n))
			}
		}
		drain := f.start(registry.CommandDrain, 1, slowCopy())
		f.Run(3 * time.Second)
		f.Await(f.warm(0))
		f.WantResult(drain, "done, copied 4800, saved 1.00")
		if evicted := f.Server(0).Cache().Counters().Evicted; evicted != 0 {
			t.Errorf("the warmed server evicted %d chunks, want 0", evicted)
		}
	})
}

func TestJob_ReachesChunksBeyondFirstPage(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		withFleet(t, 2, nil, func(f *fleet) {
			f.SetPageSize(10)
			f.onServer(0).store(promptRange(1, 12))
			f.WantResult(job.start(f), strings.Replace(job.want, "400", "4800", 1))
			f.onServer(1).wantAll(promptRange(1, 12))
		})
	}
	withFleet(t, 2, withCapacities(100, 14), func(f *fleet) {
		f.SetPageSize(12)
		f.onServer(0).store(promptRange(1, 12))
		f.WantResult(f.drain(0), "done, copied 800, no_room 4000, saved 0.17")
	})
}

// Full, busy peers evict some copies while the drain confirms others, so there may never be a moment at which it has
// nothing to replace. The oracle checks that the result does not overstate.
func TestDrain_EndsAlthoughPeersKeepEvictingCopies(t *testing.T) {
	t.Run("overlapping reads", func(t *testing.T) {
		withBusyPeers(t, 256, func(f *fleet) {
			id := f.drain(0)
			if took, got := f.Await(id), f.Describe(id); took > 90*time.Second || !strings.HasPrefix(got, "done") {
				t.Errorf("got %s after %v, want a successful drain within 90s", got, took)
			}
		})
	})
	// An abandoned request keeps its temporary copies for minutes, so the peers never report that they have none.
	t.Run("abandoned reads", func(t *testing.T) {
		withBusyPeers(t, 160, func(f *fleet) {
			f.onServer(0).store(onePrompt(5))
			for peer := 1; peer <= 3; peer++ {
				f.Server(peer).Lookup(testPrompt(5))
			}
			f.AwaitReports()
			id := f.drain(0)
			if took := f.Await(id); took > 2*time.Minute {
				t.Errorf("got %s after %v, want a result within 2m", f.Describe(id), took)
			}
		})
	})
}

// withBusyPeers runs a test in which three full peers of server 0 keep serving requests.
func withBusyPeers(t *testing.T, capacity int, test func(f *fleet)) {
	// Reads that overlap keep a peer's count of temporary copies above zero, which delays every confirmation.
	const readTime = 1500 * time.Millisecond
	withFleet(t, 4, withCapacities(1000, capacity, capacity, capacity), func(f *fleet) {
		n := 100
		var request func(peer int)
		request = func(peer int) { // A prompt per second turns over a peer's L1 in less than a minute.
			n++
			f.Server(peer).Store(testPrompt(n))
			if n%7 == 0 && n < 300 { // Until shortly before the test, server 0 also stores some of the prompts.
				f.Server(0).Store(testPrompt(n))
			}
			f.After(readTime, f.Server(peer).Lookup(testPrompt(n-1)))
			f.After(time.Second+time.Duration(peer)*70*time.Millisecond, func() { request(peer) })
		}
		for peer := 1; peer <= 3; peer++ {
			request(peer)
		}
		f.RunUntil(time.Hour, func() bool { return n > 305 })
		test(f)
	})
}

func TestDrain_ReplacesEvictedCopyWhileItKeepsUp(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 40))
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.Run(5 * time.Second)
		first := testPrompt(f.prefetched(1)[0])
		f.Run(directory.BusyObservation)
		f.Server(1).Evict(first)
		f.WantResult(id, "done, copied 16000, saved 1.00")
		f.onServer(1).wantAll(promptRange(1, 40))
	})
}
