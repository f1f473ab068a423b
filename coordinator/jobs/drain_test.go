package jobs_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

func TestDrain_DoesNotCountUnconfirmedCopies(t *testing.T) {
	evict := func(s simulation.Server) { s.Evict(testPrompt(1)) }
	for name, spoil := range map[string]func(f *fleet){
		"the holder has crashed":        func(f *fleet) { f.Server(1).Kill() },
		"the holder has an event gap":   func(f *fleet) { f.loseReports(1, true, evict) },
		"the holder's last report lost": func(f *fleet) { f.loseReports(1, false, evict) },
		"the holder has restarted":      func(f *fleet) { f.Server(1).Restart() },
		"the holder is drained":         func(f *fleet) { f.Await(f.drain(1)); evict(f.Server(1)) },
		"the holder is a shard": func(f *fleet) {
			f.Directory().SetMultiNode(map[string]bool{"mp-1": true})
			f.Server(1).DelayReports(true)
			evict(f.Server(1))
		},
		"the copy is temporary": func(f *fleet) {
			evict(f.Server(1))
			f.After(12*time.Second, f.Server(1).Lookup(testPrompt(1)))
			f.AwaitReports()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 3, nil, func(f *fleet) {
				f.onServer(0).store(onePrompt(1))
				f.onServer(1).store(onePrompt(1))
				spoil(f)
				id := f.drain(0)
				f.Await(id)
				if got := f.Describe(id); !strings.HasPrefix(got, "done") || !strings.HasSuffix(got, "saved 1.00") {
					t.Errorf("got %s, want a drain that has saved everything", got)
				}
				f.onServers(1, 2).wantAll(onePrompt(1))
			})
		})
	}
}

func TestDrain_CopiesPromptsThatPeersKeepReading(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 6))
		id := f.drain(0)
		for n := 0; !f.Finished(id); n++ {
			abort := f.Server(1).Lookup(testPrompt(1 + n%6))
			f.Run(330 * time.Millisecond)
			abort()
			f.Run(170 * time.Millisecond)
		}
		f.WantResult(id, "done, copied 2400, saved 1.00")
		f.onServer(1).wantAll(promptRange(1, 6))
	})
}

func TestDrain_ReportsCopiesThatStayTemporary(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 4))
		f.Server(1).Lookup(testPrompt(1))
		f.WantResult(f.drain(0), "done, copied 1200, unconfirmed 400, saved 0.75")
	})
}

func TestDrain_FailsIfNothingIsSavedOrKnown(t *testing.T) {
	for name, c := range map[string]struct {
		configure func(i int, o *options)
		prepare   func(f *fleet)
		want      string
	}{
		"no event reporting": {
			configure: func(_ int, o *options) { o.NoEvents = true },
			want:      "failed no_reports, copied 0, saved 0.00"},
		"no token IDs": {
			configure: func(_ int, o *options) { o.NoTokenIDs = true },
			want:      "failed nothing_copied, copied 0, no_tokens 800, saved 0.00"},
		"no token IDs and no status": {
			configure: func(_ int, o *options) { o.NoTokenIDs = true },
			prepare:   func(f *fleet) { f.noStatus = true },
			want:      "failed nothing_copied, copied 0, no_tokens 800, saved 0.00"},
		"forgotten token IDs": {
			prepare: func(f *fleet) { f.Directory().Prefixes().Reset() },
			want:    "failed nothing_copied, copied 0, tokens_forgotten 800, saved 0.00"},
		"the other server crashes and expires": {
			prepare: func(f *fleet) { f.Server(1).Kill() },
			want:    "failed nothing_copied, copied 0, no_other_server 800, saved 0.00"},
		"the other server has another model": {
			configure: func(i int, o *options) { o.Engines = engines([]string{"m", "other"}[i]) },
			want:      "failed nothing_copied, copied 0, no_other_server 800, saved 0.00"},
		"the other server is buffer-only": {
			configure: withBufferOnly(1),
			want:      "failed nothing_copied, copied 0, no_other_server 800, saved 0.00"},
		"the other server hangs": {
			prepare: func(f *fleet) { f.Server(1).HangPrefetches() },
			want:    "failed nothing_copied, copied 0, not_loaded 800, saved 0.00"},
		"the other server's reports are lost": {
			prepare: func(f *fleet) { f.Server(1).LoseReports(true) },
			want:    "failed nothing_copied, copied 0, not_loaded 800, saved 0.00"},
		"the server is a shard": {
			prepare: func(f *fleet) { f.Directory().SetMultiNode(map[string]bool{"mp-0": true}) },
			want:    "failed unsupported, copied 0, saved 0.00"},
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 2, c.configure, func(f *fleet) {
				f.onServer(0).store(promptRange(1, 2))
				if c.prepare != nil {
					c.prepare(f)
				}
				f.WantResult(f.drain(0), c.want)
				if mark := f.Directory().CopyMark("mp-0"); !mark.Failed || f.Directory().Members().Drained["mp-0"] {
					t.Errorf("got the mark %+v, want a drain that has failed", mark)
				}
			})
		})
	}
}

func TestDrain_SucceedsWithNothingToSave(t *testing.T) {
	for _, noStatus := range []bool{false, true} {
		withFleet(t, 2, nil, func(f *fleet) {
			f.noStatus = noStatus
			f.onServer(0).store(promptRange(1, 2))
			f.onServer(1).store(promptRange(1, 2))
			f.WantResult(f.drain(0), "done, copied 0, saved 1.00")
			if n := f.prefetchesTo(1); n != 1 && !noStatus {
				t.Errorf("got %d prefetches, want one that probes the peer", n)
			}
		})
	}
}

func TestDrain_CountsChunksWhoseReportsWereLost(t *testing.T) {
	for _, gapIsVisible := range []bool{true, false} {
		withFleet(t, 2, nil, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 3))
			f.loseReports(0, gapIsVisible, func(s simulation.Server) { s.Store(testPrompt(4)) })
			f.WantResult(f.drain(0), "done, copied 1200, not_indexed 400, saved 0.75, index incomplete")
		})
	}
}

func TestDrain_FillsTargetWithMostUsedAndHonorsMinSaved(t *testing.T) {
	for minimum, verdict := range map[float64]string{0.25: "done", 0.26: "failed below_min_saved"} {
		// 64 % of 14 chunks survive an eviction, and the target's own prompt takes half of that.
		withFleet(t, 2, withCapacities(100, 14), func(f *fleet) {
			f.onServer(0).store(promptRange(1, 4))
			f.onServer(1).store(onePrompt(5))
			f.Server(0).Serve(testPrompt(3))
			f.AwaitReports()
			id := f.start(registry.CommandDrain, 0, minSaved(minimum))
			f.WantResult(id, verdict+", copied 400, no_room 1200, saved 0.25")
			f.onServer(1).wantAll(onePrompt(3))
			f.onServer(1).wantAll(onePrompt(5))
		})
	}
}

func TestDrain_DisplacesOnlyOlderChunks(t *testing.T) {
	withFleet(t, 2, withCapacities(100, 16), func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.onServer(1).store(promptRange(5, 6))
		f.Run(20 * time.Minute)
		f.onServer(0).store(onePrompt(2))
		f.WantResult(f.drain(0), "done, copied 400, no_room 400, saved 0.50")
		f.onServer(1).wantAll(onePrompt(2))
	})
}

func TestDrain_UnstagesChunksFromDisk(t *testing.T) {
	for _, elections := range []int{0, 3} {
		configure := func(i int, o *options) {
			o.Adapter = "fs"
			o.BufferOnly = i == 0
			o.L1Objects = []int{40, 1000}[i]
			o.Link = promptBytes
		}
		withFleet(t, 2, configure, func(f *fleet) {
			for n := 1; n <= 20; n++ {
				f.onServer(0).store(onePrompt(n))
			}
			id := f.drain(0)
			for range elections {
				f.Run(4500 * time.Millisecond)
				f.Elect()
			}
			f.Await(id)
			f.onServer(1).wantAll(promptRange(1, 20))
			if buffered := f.Server(0).Cache().Len(mpmodel.L1); buffered != 0 {
				t.Errorf("%d elections: the buffer-only server keeps %d staged chunks, want 0", elections, buffered)
			}
		})
	}
}

func TestDrain_SavesMemoryAlthoughOwnDiskHangs(t *testing.T) {
	withFleet(t, 2, withDisks, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 12))
		for n := 1; n <= 8; n++ {
			f.Server(0).Serve(testPrompt(n))
			f.Server(0).Evict(testPrompt(n))
		}
		f.Server(0).HangPrefetches()
		id := f.drain(0)
		f.Run(10 * time.Second)
		f.onServer(1).wantAll(promptRange(9, 12))
		f.WantResult(id, "done, copied 1600, not_staged 3200, saved 0.33")
	})
}

func TestDrain_HybridModelDoesNotStopOrdinaryModel(t *testing.T) {
	withHybrid := func(_ int, o *options) { o.Engines = append(o.Engines, hybridEngine("hybrid")) }
	withFleet(t, 2, withHybrid, func(f *fleet) {
		hybrid := f.Server(0).Engine("hybrid")
		for n := 100; n < 130; n++ {
			hybrid.Store(testPrompt(n))
			hybrid.Serve(testPrompt(n))
		}
		f.onServer(0).store(promptRange(1, 4))
		f.WantResult(f.drain(0), "done, copied 1600, prefetch_unsupported 24000, saved 0.06")
		f.onServer(1).wantAll(promptRange(1, 4))
	})
}

func TestDrain_HangingTargetsDoNotStallOthers(t *testing.T) {
	withFleet(t, 4, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 40))
		f.Server(1).HangPrefetches()
		f.Server(2).HangPrefetches()
		if took := f.WantResult(f.drain(0), "done, copied 16000, saved 1.00"); took > 40*time.Second {
			t.Errorf("the drain took %v, want at most 40s", took)
		}
	})
}

func TestDrain_WaitsForRestartedTarget(t *testing.T) {
	for _, skew := range []time.Duration{0, -5 * time.Second, 5 * time.Second} {
		withFleet(t, 2, func(_ int, o *options) { o.ClockSkew = skew }, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 3))
			f.Server(1).Restart()
			if took := f.WantResult(f.drain(0), "done, copied 1200, saved 1.00"); took > 30*time.Second {
				t.Errorf("clock skew %v: the drain took %v, want at most 30s", skew, took)
			}
		})
	}
}

func TestDrain_AcceptsIdleServerWithSlowClock(t *testing.T) {
	withFleet(t, 2, func(_ int, o *options) { o.ClockSkew = -5 * time.Second }, func(f *fleet) {
		f.Server(0).Restart()
		f.WantResult(f.drain(0), "done, copied 0, saved 1.00")
	})
}

func TestDrain_WaitsForEngineOfNewTarget(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.Server(1).Restart()
		f.Server(1).SetConnected(false)
		id := f.drain(0)
		f.WantRunning(id, 2*time.Minute)
		f.Server(1).SetConnected(true)
		f.WantResult(id, "done, copied 400, saved 1.00")
	})
}

// After a restore, every server registers again. Server 1 has too little room, and server 2 has never had an engine.
func TestDrain_DoesNotWaitForEngineOfTargetThatOnlyRegisteredAgain(t *testing.T) {
	withFleet(t, 3, withCapacities(10_000, 100, 10_000), func(f *fleet) {
		f.Server(2).SetConnected(false)
		f.onServer(0).store(promptRange(1, 50))
		f.Directory().MarkRestored(registry.NewestLevel)
		for i := range 3 {
			f.Server(i).Expire()
		}
		f.Run(30 * time.Second)

		id, began := f.drain(0), f.Now()
		for n := 0; !f.Finished(id); n++ {
			f.Server(0).Serve(testPrompt(1 + n%50))
			f.Run(time.Second)
		}
		got, took := f.Describe(id), f.Now().Sub(began)
		if !strings.HasPrefix(got, "done") || !strings.Contains(got, "no_room") || took > time.Minute {
			t.Errorf("got %q after %v, want a success with no_room within a minute", got, took)
		}
	})
}

func TestDrain_UnreachableTargetDoesNotUseUpRetryOfPrefix(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		attempts := 0
		f.onPrefetch = func(string, *plan.Prompt) error {
			attempts++
			if attempts <= 4 {
				return errReset
			}
			return nil
		}
		f.WantResult(f.drain(0), "done, copied 400, saved 1.00")
	})
}

func TestDrain_PausesTargetAfterHTTPError(t *testing.T) {
	withFleet(t, 3, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 30))
		f.onPrefetch = func(server string, _ *plan.Prompt) error {
			if server == "mp-1" {
				return refusal("broken")
			}
			return nil
		}
		id := f.start(registry.CommandDrain, 0, directory.CopySpec{MaxRequests: 1})
		f.WantResult(id, "done, copied 12000, saved 1.00")
		if n := f.prefetchesTo(1); n != 1 {
			t.Errorf("the failing target got %d prefetches, want 1", n)
		}
	})
}

func TestDrain_SuccessResetsFailureCountOfTarget(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		const prompts = 3 * failuresBeforeGivingUp
		f.onServer(0).store(promptRange(1, prompts))
		attempts := 0
		f.onPrefetch = func(string, *plan.Prompt) error {
			attempts++
			if attempts%2 == 0 {
				return errReset
			}
			return nil
		}
		id := f.start(registry.CommandDrain, 0, directory.CopySpec{MaxRequests: 1})
		f.WantResult(id, fmt.Sprintf("done, copied %d, saved 1.00", prompts*promptBytes))
	})
}

func TestDrain_PrefersTargetThatIsReceivingThePrefix(t *testing.T) {
	withFleet(t, 6, nil, func(f *fleet) {
		for turn := range 12 {
			f.Server(0).Store(append(longPrompt(1, 8), longPrompt(100+turn, 1)...))
		}
		f.AwaitReports()
		f.WantResult(f.drain(0), "done, copied 2000, saved 1.00")
		if holders := f.Holders(longPrompt(1, 8), 1, 2, 3, 4, 5); len(holders) != 1 {
			t.Errorf("the shared prefix was copied to the servers %v, want one server", holders)
		}
	})
}

func TestDrain_StopsUsingTargetThatLoadsNothing(t *testing.T) {
	withoutP2P := func(i int, o *options) {
		if i == 1 {
			o.PeerDiscovery = 24 * time.Hour
		}
	}
	withFleet(t, 3, withoutP2P, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 30))
		id := f.start(registry.CommandDrain, 0, directory.CopySpec{MaxRequests: 1})
		f.WantResult(id, "done, copied 12000, saved 1.00")
		if n := f.prefetchesTo(1); n > failuresBeforePause {
			t.Errorf("the target without P2P got %d prefetches, want at most %d", n, failuresBeforePause)
		}
	})
}

func TestDrain_CopiesOnWhatAMoveHasJustDelivered(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(1).store(onePrompt(1))
		f.Server(1).DelayNextDelete(10 * time.Second)
		move := f.move(1, 0, testPrompt(1))
		f.RunUntil(time.Minute, func() bool { return f.job(move).MoveProgress.DeleteStarted })
		f.Run(time.Second) // The request has passed the gate.
		f.WantResult(f.drain(0), "done, copied 400, saved 1.00")
		f.Run(time.Minute)
		f.onServer(1).wantAll(onePrompt(1))
	})
}

func TestDrain_EndsAlthoughEnginesKeepStoring(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 50))
		id := f.drain(0)
		for n := 100; !f.Finished(id); n++ {
			if n == 300 {
				t.Fatalf("the drain is still running: %s", f.Describe(id))
			}
			f.Server(0).Store(testPrompt(n))
			f.Run(300 * time.Millisecond)
		}
		if got := f.Describe(id); !strings.HasPrefix(got, "done") || !strings.Contains(got, "left") {
			t.Errorf("got %s, want a drain that has succeeded with something left", got)
		}
		f.onServer(1).wantAll(promptRange(1, 50))
	})
}

func TestDrain_WorksWithBoundedSetOfPeers(t *testing.T) {
	const servers = maxPeers + 20
	pollRarely := func(_ int, o *options) { o.PeerDiscovery = drainEngineWait / 2 }
	withFleet(t, servers, pollRarely, func(f *fleet) {
		for i := servers - 10; i < servers; i++ {
			f.Server(i).Store(testPrompt(i))
		}
		f.onServer(0).store(promptRange(servers-12, servers-1))
		f.WantResult(f.drain(0), "done, copied 800, saved 1.00")
		if limit := 2*(maxPeers+1) + 1; f.samples > limit {
			t.Errorf("got %d status requests, want at most %d in two passes", f.samples, limit)
		}
	})
}

func TestDrain_DoesNotCountCopiesLostAfterLeaderChange(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 20))
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.Run(12 * time.Second)
		f.Server(1).Kill()
		f.Elect()
		f.Await(id)
		if got := f.Describe(id); !strings.HasPrefix(got, "failed") || !strings.HasSuffix(got, "saved 0.00") {
			t.Errorf("got %s, want a failure with nothing saved", got)
		}
	})
}

func TestDrain_MakesProgressInShortTermsAtLowRate(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		prompt := longPrompt(1, 100)
		f.Server(0).Store(prompt)
		f.AwaitReports()
		f.start(registry.CommandDrain, 0, directory.CopySpec{BytesPerSecond: 1})
		for range 2 * maxParts {
			f.Run(3 * time.Second)
			f.Elect()
		}
		if len(f.Holders(prompt, 1)) == 0 {
			t.Errorf("the target has %d of 100 chunks", f.Server(1).Cache().Len(mpmodel.L1))
		}
	})
}

func TestDrain_ContinuesWhenServerRegistersAgain(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 20))
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.Run(8 * time.Second)
		f.Server(0).Expire()
		f.WantResult(id, "done, copied 8000, saved 1.00")
	})
}

// A lost store makes the holder's key count exceed the directory's. That surplus must not hide a lost delete.
func TestDrain_NoticesLostDeleteOnHolderWithUnindexedKeys(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		holder := f.Server(1)
		f.onServer(0).store(onePrompt(1))
		f.loseReports(1, true, func(s simulation.Server) { s.Store(longPrompt(7, 3*promptChunks)) })
		abort := holder.Lookup(testPrompt(1))
		f.AwaitReports()

		id := f.drain(0)
		f.Run(10300 * time.Millisecond)
		holder.LoseReports(true)
		abort()
		f.Await(id)
		if got := f.Describe(id); strings.HasSuffix(got, "saved 1.00") && len(f.Holders(testPrompt(1), 1)) == 0 {
			t.Errorf("got %s, but the holder has deleted its temporary copy", got)
		}
	})
}

// The leader withdraws a server that has just restarted, or that seems dead for a moment.
func TestDrain_WaitsWhileItsServerIsWithdrawn(t *testing.T) {
	for _, after := range []time.Duration{0, 5 * time.Second, 90 * time.Second} {
		withFleet(t, 3, nil, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 150))
			f.After(after, func() { f.Server(0).SetWithdrawn(true) })
			f.After(after+40*time.Second, func() { f.Server(0).SetWithdrawn(false) })
			f.WantResult(f.start(registry.CommandDrain, 0, slowCopy()), "done, copied 60000, saved 1.00")
		})
	}
}
