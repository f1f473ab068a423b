package jobs_test

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

// The simulation's oracle checks only that a drain never overstates. These tests check that its account is exact.

var exactSeedsFlag = flag.Uint64("exact-seeds", 10, "number of seeds for TestDrain_AccountIsExactInHealthyFleet")

const exactFleetSize = 3

// As in interop's part drains, a full fleet is idle until the drain knows what is at risk, and busy afterwards.
func TestDrain_AccountIsExactInHealthyFleet(t *testing.T) {
	for seed := range *exactSeedsFlag {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			withFleet(t, exactFleetSize, func(_ int, o *options) {
				o.Engines[0].Ranks = 2
				o.Adapter = "fs"
				o.L1Objects = 96 + random.IntN(400)
				o.L2Objects = 128 + 2*random.IntN(64)
			}, func(f *fleet) { drainBusyFleet(f, random) })
		})
	}
}

// drainBusyFleet fills the fleet, drains a random server under traffic, and compares the drain's account with what the
// servers really hold.
func drainBusyFleet(f *fleet, random *rand.Rand) {
	withSystemPrompt := func(n int) []int64 { return append(longPrompt(1, 1), longPrompt(2+n, 3)...) }
	requests := 0
	serve := func() {
		requests++
		f.Server(requests % exactFleetSize).Serve(withSystemPrompt(requests))
	}
	for range 100 + random.IntN(60) {
		serve()
		f.Run(100 * time.Millisecond)
	}
	f.Run(5*time.Second + time.Duration(random.IntN(1000))*time.Millisecond)

	drained := random.IntN(exactFleetSize)
	atRisk := f.uniqueObjects(drained)
	minimums := []float64{0, 0.1}
	id := f.start(registry.CommandDrain, drained, minSaved(minimums[random.IntN(2)]))
	f.RunUntil(time.Minute, func() bool { return f.job(id).CopyProgress.Surveyed })
	maxPause := 100 + random.IntN(2000) // between two requests, in milliseconds
	peerRecomputes := random.IntN(2) == 0
	for !f.Finished(id) {
		serve()
		if peerRecomputes {
			f.Server((drained + 1) % exactFleetSize).Store(withSystemPrompt(requests - random.IntN(100)))
		}
		f.RunUntil(time.Duration(1+random.IntN(maxPause))*time.Millisecond, func() bool { return f.Finished(id) })
	}

	progress := f.job(id).CopyProgress
	if got, want := progress.TotalBytes(), int64(len(atRisk))*chunkBytes; got != want {
		f.t.Errorf("got %d bytes at risk, want %d (%s)", got, want, f.Describe(id))
	}
	if peerRecomputes {
		return // The drain cannot know yet what the peer has stored in the last second.
	}
	// A chunk is saved only if other servers hold all of its ranks.
	incomplete := map[string]bool{} // by chunk hash
	for _, o := range atRisk {
		incomplete[o.Hash] = incomplete[o.Hash] || !f.heldByOthers(o, drained)
	}
	saved := slices.DeleteFunc(atRisk, func(o mpmodel.Object) bool { return incomplete[o.Hash] })
	if got, want := progress.SavedBytes, int64(len(saved))*chunkBytes; got != want {
		f.t.Errorf("got %d bytes saved, want %d (%s)", got, want, f.Describe(id))
	}
}

// uniqueObjects returns a server's objects of which no other server has a permanent copy.
func (f *fleet) uniqueObjects(server int) []mpmodel.Object {
	unique := map[mpmodel.Object]bool{}
	for _, tier := range []mpmodel.Tier{mpmodel.L1, mpmodel.L2} {
		for o := range f.Server(server).Cache().Objects(tier) {
			if !f.heldByOthers(o, server) {
				unique[o] = true
			}
		}
	}
	return slices.Collect(maps.Keys(unique))
}

func (f *fleet) heldByOthers(o mpmodel.Object, server int) bool {
	for i := range exactFleetSize {
		if held := f.Server(i).Cache().Residency(o); i != server && (held.L1 || held.L2) {
			return true
		}
	}
	return false
}

// A slow drain copies ten prompts with two ranks. It has no room for the last one, and each case then changes where
// that prompt is stored.
func TestDrain_AccountKeepsChunksThatLeaveTheScan(t *testing.T) {
	const peer = 1
	const bothRanks = 2 * promptBytes // the size of one prompt
	for name, c := range map[string]struct {
		peerHasDisk bool
		change      func(f *fleet, prompt []int64)
		wantSaved   int64 // of the prompt
	}{
		"a peer writes it to its disk": {
			peerHasDisk: true,
			change:      func(f *fleet, prompt []int64) { f.Server(peer).Store(prompt) },
			wantSaved:   bothRanks,
		},
		"only a peer's disk keeps it": {
			peerHasDisk: true,
			change: func(f *fleet, prompt []int64) {
				f.Server(peer).Store(prompt)
				f.Server(peer).Evict(prompt)
				f.Server(0).Evict(prompt)
			},
			wantSaved: bothRanks,
		},
		"only a peer's L1 keeps it": {
			change: func(f *fleet, prompt []int64) {
				f.Server(peer).Store(prompt)
				f.Server(0).Evict(prompt)
			},
			wantSaved: bothRanks,
		},
		"the server evicts one rank of it": {
			change: func(f *fleet, prompt []int64) {
				objects := f.Server(0).Objects(prompt)
				f.Server(0).Cache().Delete(f.Now(), objects[len(objects)-1:], "l1", false)
			},
			wantSaved: 0,
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 2, func(i int, o *options) {
				o.Engines[0].Ranks, o.L1Objects = 2, 116 // 64% of it takes nine prompts of 8 objects.
				if i == peer && c.peerHasDisk {
					o.Adapter = "fs"
				}
			}, func(f *fleet) {
				f.onServer(0).store(promptRange(1, 10))
				for n := 1; n < 10; n++ {
					f.Server(0).Serve(testPrompt(n))
				}
				id := f.start(registry.CommandDrain, 0, slowCopy())
				f.RunUntil(time.Minute, func() bool { return f.Server(peer).Holds(testPrompt(9)) })
				f.WantRunning(id, 500*time.Millisecond)
				c.change(f, testPrompt(10))
				f.Await(id)
				progress, wantSaved := f.job(id).CopyProgress, 9*bothRanks+c.wantSaved
				if progress.SavedBytes != wantSaved || progress.TotalBytes() != 10*bothRanks {
					t.Errorf("got %d of %d bytes saved, want %d of %d (%s)",
						progress.SavedBytes, progress.TotalBytes(), wantSaved, 10*bothRanks, f.Describe(id))
				}
			})
		})
	}
}

func TestDrain_RepetitionKeepsChunksThatReachedAnotherDisk(t *testing.T) {
	withFleet(t, 2, func(i int, o *options) { o.Adapter = []string{"", "fs"}[i] }, func(f *fleet) {
		peer := f.Server(1)
		f.onServer(0).store(promptRange(1, 4))
		f.WantResult(f.drain(0), "done, copied 1600, saved 1.00")
		for n := 1; n <= 4; n++ {
			peer.Evict(testPrompt(n))
		}
		f.onServer(1).store(promptRange(1, 3))
		peer.SetConnected(false)
		for range 2 {
			f.WantResult(f.drain(0), "done, copied 0, no_other_server 400, saved 0.75")
		}
	})
}

func TestDrain_RestartForgetsChunksThatReachTheOwnDisk(t *testing.T) {
	withFleet(t, 2, withDisks, func(f *fleet) {
		source, prompt := f.Server(0), testPrompt(1)
		f.onServer(0).store(onePrompt(1))
		source.Cache().Delete(f.Now(), source.Objects(prompt), "l2", false)
		f.AwaitReports()
		id := f.drainForRestart(0, minSaved(1))
		f.RunUntil(time.Minute, func() bool { return f.Server(1).Holds(prompt) })
		f.Server(1).SetBacklog(time.Minute) // The drain cannot confirm the copy.
		source.Evict(prompt)
		source.Store(prompt)
		f.WantResult(id, "done, copied 0, saved 1.00")
	})
}

// The server seems idle, because its events are held up and its stores and evictions cancel out.
func TestDrain_AccountIncludesChunksThatAreReportedLate(t *testing.T) {
	for name, c := range map[string]struct {
		minimum float64
		delay   func(*fleet, simulation.Server)
	}{
		"a relay has a backlog": {
			delay: func(_ *fleet, s simulation.Server) { s.SetBacklog(5 * time.Second) },
		},
		"the server flushes late": {
			minimum: 0.1,
			delay: func(f *fleet, s simulation.Server) {
				s.DelayReports(true)
				f.After(5*time.Second, func() { s.DelayReports(false) })
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 2, withCapacities(100, 7), func(f *fleet) { // The target takes one prompt.
				source := f.Server(0)
				f.onServer(0).store(promptRange(1, 2))
				c.delay(f, source)
				source.Evict(testPrompt(2))
				source.Store(testPrompt(3))
				f.Run(time.Second)
				spec := slowCopy()
				spec.MinSavedPPM = minSaved(c.minimum).MinSavedPPM
				// The account has all three prompts, because the first scan still finds the evicted one.
				id := f.start(registry.CommandDrain, 0, spec)
				f.WantResult(id, "done, copied 400, evicted 400, no_room 400, saved 0.33")
			})
		})
	}
}

// In a scale-down, the only other copy of a chunk is often on a server that has been drained already.
func TestDrain_AccountKeepsEvictedChunksWhoseOtherCopyIsOnDrainedServer(t *testing.T) {
	withFleet(t, 3, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 5))
		f.onServer(1).store(onePrompt(5))
		f.WantResult(f.drain(1), "done, copied 0, saved 1.00")
		for n := 1; n < 5; n++ {
			f.Server(0).Serve(testPrompt(n))
		}
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.WantRunning(id, 3*time.Second)
		f.Server(0).Evict(testPrompt(5))
		f.Server(1).Evict(testPrompt(5))
		f.WantResult(id, "done, copied 1600, evicted 400, saved 0.80")
	})
}

func TestDrain_CatchesUpAfterVerifyingItsServer(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 10))
		spec := slowCopy()
		spec.MinSavedPPM = 1e6
		id := f.start(registry.CommandDrain, 0, spec)
		f.RunUntil(time.Minute, func() bool { return f.prefetchesTo(0) > 0 })
		f.Server(0).Store(testPrompt(11))
		f.WantRunning(id, 5*time.Second)
		f.onServer(0).store(promptRange(12, 13))
		f.WantResult(id, "done, copied 5200, saved 1.00")
	})
}
