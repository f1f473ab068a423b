package servers

import (
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

// This file tests which chunks a drain takes on, and what they displace.

func withCapacities(chunks ...int) func(int, *simserver.Options) {
	return func(i int, o *simserver.Options) { o.Capacity = chunks[i] }
}

func TestDrain_DisplacesSecondCopiesOfWarmUp(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 100), func(f *jobFleet) {
		f.store(1, 1, 16)
		f.store(2, 21, 36)
		f.await(f.warm(0))
		f.await(f.drain(1))
		f.awaitReports()
		f.wantHeld(1, 16, 16, 0, 2)
		f.wantHeld(21, 36, 16, 0, 2)
	})
}

func TestDrain_KeepsOldLastCopiesBeforeNewSecondCopies(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 100), func(f *jobFleet) {
		f.store(1, 11, 14) // LRU would evict these first.
		f.store(1, 21, 32)
		f.store(2, 21, 37)
		f.store(0, 1, 8)
		f.sim.Server(2).Engine("m").Disconnect()
		f.wantResult(f.drain(0), "done, copied 3200, saved 1.00")
		f.wantHeld(1, 14, 12, 1)
		f.wantHeld(21, 37, 17, 2)
	})
}

// prefetched returns the numbers of the prompts that a server has been asked to prefetch, in order.
func (f *jobFleet) prefetched(server int) (prompts []int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, first := range f.prefetches[serverID(server)] {
		prompts = append(prompts, int(first/1000))
	}
	return prompts
}

// storeSpareCopies stores prompts on server 1 whose last copies are on server 2, which takes no loads.
func (f *jobFleet) storeSpareCopies(first, last int) {
	f.store(1, first, last)
	f.store(2, first, last)
	f.store(2, 10_000, 10_000+5*(last-first)) // Server 2 has the higher share of unique data.
	f.sim.Server(2).Engine("m").Disconnect()
}

func TestDrain_DoesNotReorderChunksOlderThanItsOwn(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 16_000), func(f *jobFleet) {
		f.store(1, 11, 14)
		time.Sleep(40 * time.Minute)
		f.store(0, 1, 4)
		f.store(1, 15, 16)
		f.storeSpareCopies(21, 30)
		f.wantResult(f.drain(0), "done, copied 1600, saved 1.00")
		if got := f.prefetched(1); !slices.Contains(got, 15) || slices.Contains(got, 11) {
			t.Errorf("got prefetches of %v, want the recent prompt 15 and not the old prompt 11", got)
		}
	})
}

func TestDrain_RemembersAgesOfReorderedChunks(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 16_000), func(f *jobFleet) {
		f.store(0, 1, 1)
		time.Sleep(10 * time.Minute)
		f.store(1, 31, 42)
		time.Sleep(40 * time.Minute)
		f.store(0, 2, 3)
		f.storeSpareCopies(21, 24)
		var stored atomic.Bool
		f.setIntercept(func(server string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if server == serverID(1) && prefetch != nil && !stored.Swap(true) { // The second pass finds these.
				f.sim.Server(0).Store(testPrompt(4))
				f.sim.Server(0).Store(testPrompt(5))
			}
			return nil, nil
		})
		f.await(f.drain(0))
		if got := f.prefetched(1); !slices.Contains(got, 31) {
			t.Fatalf("got prefetches of %v, want the old prompts to be reordered", got)
		}
		f.wantHeld(2, 5, 4, 1)
	})
}

func TestDrain_ReordersMostRecentChunksWithinBudget(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 16_000, 20_000), func(f *jobFleet) {
		f.store(0, 1, 2)
		f.store(1, 1001, 2900)
		time.Sleep(time.Minute)
		f.store(1, 2901, 3000)
		f.storeSpareCopies(5001, 5600)
		if took := f.wantResult(f.drain(0), "done, copied 800, saved 1.00"); took > 12*time.Second {
			t.Errorf("the drain took %v, want at most 12s", took)
		}
		got := f.prefetched(1)
		for n := 2901; n <= 3000; n++ {
			if !slices.Contains(got[max(len(got)-110, 0):], n) {
				t.Fatalf("the recent prompt %d is not among the last to be reordered: %v", n, got)
			}
		}
	})
}

func TestDrain_KeepsLoadingWhileTargetIsReordered(t *testing.T) {
	withJobFleet(t, 4, withCapacities(100, 4000, 16_000, 7), func(f *jobFleet) {
		f.sim.Server(0).Store(longPrompt(1, 8)) // It comes first, and does not fit on server 3.
		f.sim.Server(0).Serve(longPrompt(1, 8))
		f.store(0, 2, 2)
		f.store(1, 1001, 1500)
		f.storeSpareCopies(5001, 5150)
		id := f.start(registry.CommandDrain, 0, CopyRequest{MaxRequests: 1})
		for f.countHeld(2, 2, 3) == 0 && !f.finished(id) {
			time.Sleep(10 * time.Millisecond)
		}
		if sent := f.prefetchesTo(1); sent > 20 {
			t.Errorf("server 3 got its prompt after %d prefetches on server 1, want it not to wait for them", sent)
		}
		f.wantResult(id, "done, copied 1200, saved 1.00")
	})
}

func TestDrain_DoesNotTakeSharedBeginningsForRoom(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 100), func(f *jobFleet) {
		f.store(0, 1, 8)
		for server := 1; server <= 2; server++ {
			for n := range 8 {
				f.sim.Server(server).Store(append(longPrompt(50, 32), testPrompt(100*server+n)...))
			}
		}
		f.awaitReports()
		f.wantResult(f.drain(0), "failed nothing_copied, copied 0, no_room 3200, saved 0.00")
		if sent := f.prefetchesTo(1) + f.prefetchesTo(2); sent != 0 {
			t.Errorf("got %d prefetches, want 0", sent)
		}
	})
}

func TestDrain_RetryOfFailedLoadNeedsRoom(t *testing.T) {
	withJobFleet(t, 2, withCapacities(100, 14), func(f *jobFleet) {
		f.store(0, 1, 4)
		var attempts atomic.Int64
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && attempts.Add(1) == 1 {
				return cannedResponse(http.StatusAccepted, `{"status":"noop"}`), nil
			}
			return nil, nil
		})
		id := f.start(registry.CommandDrain, 0, CopyRequest{MaxRequests: 1})
		f.wantResult(id, "done, copied 800, no_room 800, saved 0.50")
	})
}

func TestDrain_DisplacesOlderChunksOfFullServers(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 100), func(f *jobFleet) {
		for minute := range 6 { // Every server is 72 % full.
			for server := range 3 {
				first := 100*(server+1) + 3*minute
				f.store(server, first, first+2)
			}
			time.Sleep(time.Minute - 3*directory.ReportLag)
		}
		f.await(f.drain(0))
		f.awaitReports()
		// The fleet keeps the most recent two thirds of each server.
		for _, first := range []int{109, 209, 309} {
			f.wantHeld(first, first+8, 9, 1, 2)
		}
	})
}

func TestDrain_PrefersFreeRoomToDisplacing(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 100), func(f *jobFleet) {
		f.store(1, 21, 36)
		time.Sleep(10 * time.Minute)
		f.store(0, 1, 12)
		f.check(f.sim.Restart(f.t.Context(), 2))
		f.wantResult(f.drain(0), "done, copied 4800, saved 1.00")
		f.wantHeld(1, 12, 12, 2)
		f.wantHeld(21, 36, 16, 1)
	})
}

func TestJob_WaitsForLazilyAllocatedL1(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		lazy := func(i int, o *simserver.Options) {
			if i == 1 {
				o.Capacity, o.InitialCapacity, o.Growth = 200, 40, 2
			}
		}
		withJobFleet(t, 2, lazy, func(f *jobFleet) {
			f.store(0, 1, 30)
			f.check(f.sim.Restart(f.t.Context(), 1))
			f.wantResult(job.start(f), strings.Replace(job.want, "400", "12000", 1))
			if evicted := f.sim.Server(1).Stats().Evicted; evicted != 0 {
				t.Errorf("%s: the target evicted %d chunks, want 0", name, evicted)
			}
		})
	}
}

func TestWarm_LeavesRoomForRunningDrain(t *testing.T) {
	withJobFleet(t, 3, withCapacities(100, 100, 100), func(f *jobFleet) {
		f.store(1, 1, 12)
		f.store(2, 21, 36)
		for range 3 {
			for n := 21; n <= 36; n++ {
				f.sim.Server(2).Serve(testPrompt(n))
			}
		}
		drain := f.start(registry.CommandDrain, 1, slowCopy())
		time.Sleep(3 * time.Second)
		f.await(f.warm(0))
		f.wantResult(drain, "done, copied 4800, saved 1.00")
		if evicted := f.sim.Server(0).Stats().Evicted; evicted != 0 {
			t.Errorf("the warmed server evicted %d chunks, want 0", evicted)
		}
	})
}

func TestDrain_IncludesPinnedPromptsOfAnyAge(t *testing.T) {
	pinObject := func(level5 bool, until int64) func(Move) []byte {
		return func(m Move) []byte {
			return coordinator.EncodePin(directory.PinRequest{
				Request: 1, ID: "session", Level5: level5, Until: until, LeaseShare: 0.5,
				Scope: directory.PinScope{Space: m.Chunks.Space, World: 1}, ChunkSize: testChunkSize,
				Width: m.Chunks.Width, Payload: directory.PinPayload{Inline: m.Chunks.Hashes},
			})
		}
	}
	tomorrow := time.Now().Add(24 * time.Hour).Unix()
	for name, encode := range map[string]func(Move) []byte{
		"legacy pin":    func(m Move) []byte { return coordinator.EncodePins(1, m.Keys, 1) },
		"level 4 lease": pinObject(false, tomorrow),
		"level 5 pin":   pinObject(true, 0),
		"level 5 lease": pinObject(true, tomorrow),
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, withCapacities(100, 16), func(f *jobFleet) {
				f.store(0, 1, 2)
				f.state.Commit(f.t, encode(f.newMove("", 0, 1, testPrompt(1))))
				time.Sleep(62 * time.Minute)
				f.store(0, 3, 3)
				f.store(1, 5, 6)
				if only := f.dir.Footprints(nowMicros(), time.Hour)["mp-0"][0].Only; only != 2*promptBytes {
					t.Errorf("got %d unique bytes, want those of the recent and the pinned prompt", only)
				}
				f.await(f.drain(0))
				f.wantHeld(1, 1, 1, 1)
				f.wantHeld(2, 2, 0, 1)
			})
		})
	}
}

func TestDrain_WindowDoesNotDependOnClocks(t *testing.T) {
	for _, skew := range []time.Duration{62 * time.Minute, -62 * time.Minute, 30 * time.Hour, -30 * time.Hour} {
		for _, jumps := range []bool{false, true} {
			withJobFleet(t, 2, nil, func(f *jobFleet) {
				f.store(0, 1, 10)
				from := time.Now()
				if jumps {
					from = from.Add(5 * time.Second)
				}
				f.jobs.env.ClusterTime = func(now time.Time) time.Time {
					if now.Before(from) {
						return now
					}
					return now.Add(skew)
				}
				f.wantResult(f.start(registry.CommandDrain, 0, slowCopy()), "done, copied 4000, saved 1.00")
			})
		}
	}
}

func TestJob_ReachesChunksBeyondFirstPage(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.jobs.env.PageSize = 10
			f.store(0, 1, 12)
			f.wantResult(job.start(f), strings.Replace(job.want, "400", "4800", 1))
			f.wantHeld(1, 12, 12, 1)
		})
	}
	withJobFleet(t, 2, withCapacities(100, 14), func(f *jobFleet) {
		f.jobs.env.PageSize = 12
		f.store(0, 1, 12)
		f.wantResult(f.drain(0), "done, copied 800, no_room 4000, saved 0.17")
	})
}
