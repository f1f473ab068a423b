package servers

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

func (f *jobFleet) wantHeld(first, last, want int, servers ...int) {
	f.t.Helper()
	if got := f.countHeld(first, last, servers...); got != want {
		f.t.Errorf("servers %v hold %d of the prompts %d to %d, want %d", servers, got, first, last, want)
	}
}

func withDisks(_ int, o *simserver.Options) { o.MemoryOnly = false }

func TestDrain_CopiesUniqueChunksAndMarksServer(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		withJobFleet(t, 3, nil, func(f *jobFleet) {
			f.setLevel(level)
			f.store(0, 1, 10)
			f.store(1, 9, 12)
			if took := f.wantResult(f.drain(0), "done, copied 3200, saved 1.00"); took > 10*time.Second {
				t.Errorf("level %d: the drain took %v, want at most 10s", level, took)
			}
			f.wantHeld(1, 10, 10, 1, 2)
			time.Sleep(time.Second)
			mark := f.dir.CopyMark("mp-0")
			if !mark.Drain || !mark.Ended || mark.Failed || !f.dir.Members().Drained["mp-0"] {
				t.Errorf("level %d: got the mark %+v, want a drain that has succeeded", level, mark)
			}

			_, prefetchErr := f.Prefetch(f.t.Context(),
				Request{EventID: "p", Kind: registry.CommandPrefetch, Server: "mp-0"})
			_, warmErr := f.StartCopy(f.t.Context(), CopyRequest{Kind: registry.CommandWarm, Server: "mp-0"})
			moveErr := f.Move(f.t.Context(), f.newMove("m", 1, 0, testPrompt(12)))
			for _, err := range []error{prefetchErr, warmErr, moveErr} {
				if !errors.As(err, new(*DrainingError)) {
					t.Errorf("level %d: a copy to the drained server: got %v, want a DrainingError", level, err)
				}
			}
			f.check(f.StopCopying(f.t.Context(), "mp-0", true))
			if f.dir.Draining("mp-0") || f.dir.Members().Drained["mp-0"] {
				t.Errorf("level %d: the server is still drained after the cancellation", level)
			}
		})
	}
}

func TestDrain_DoesNotCountUnconfirmedCopies(t *testing.T) {
	evict := func(s *simserver.Server) { s.Evict(testPrompt(1)) }
	for name, spoil := range map[string]func(f *jobFleet){
		"the holder has crashed":        func(f *jobFleet) { f.check(f.sim.Server(1).Kill()) },
		"the holder has an event gap":   func(f *jobFleet) { f.loseReports(1, true, evict) },
		"the holder's last report lost": func(f *jobFleet) { f.loseReports(1, false, evict) },
		"the holder has restarted":      func(f *jobFleet) { f.check(f.sim.Restart(f.t.Context(), 1)) },
		"the holder is drained":         func(f *jobFleet) { f.await(f.drain(1)); evict(f.sim.Server(1)) },
		"the holder is a shard": func(f *jobFleet) {
			f.dir.SetMultiNode(map[string]bool{"mp-1": true})
			f.sim.Server(1).DelayReports(true)
			evict(f.sim.Server(1))
		},
		"the copy is temporary": func(f *jobFleet) {
			evict(f.sim.Server(1))
			time.AfterFunc(12*time.Second, f.sim.Server(1).Lookup(testPrompt(1)).Abort)
			f.awaitReports()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 3, nil, func(f *jobFleet) {
				f.store(0, 1, 1)
				f.store(1, 1, 1)
				spoil(f)
				id := f.drain(0)
				f.await(id)
				if got := f.describe(id); !strings.HasPrefix(got, "done") || !strings.HasSuffix(got, "saved 1.00") {
					t.Errorf("got %s, want a drain that has saved everything", got)
				}
				f.wantHeld(1, 1, 1, 1, 2)
			})
		})
	}
}

func TestDrain_CopiesPromptsThatPeersKeepReading(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 6)
		id := f.drain(0)
		for n := 0; !f.finished(id); n++ {
			request := f.sim.Server(1).Lookup(testPrompt(1 + n%6))
			time.Sleep(330 * time.Millisecond)
			request.Abort()
			time.Sleep(170 * time.Millisecond)
		}
		f.wantResult(id, "done, copied 2400, saved 1.00")
		f.wantHeld(1, 6, 6, 1)
	})
}

func TestDrain_ReportsCopiesThatStayTemporary(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 4)
		defer f.sim.Server(1).Lookup(testPrompt(1)).Abort()
		f.wantResult(f.drain(0), "done, copied 1200, unconfirmed 400, saved 0.75")
	})
}

func TestDrain_FailsIfNothingIsSavedOrKnown(t *testing.T) {
	for name, c := range map[string]struct {
		configure func(i int, o *simserver.Options)
		prepare   func(f *jobFleet)
		want      string
	}{
		"no event reporting": {
			configure: func(_ int, o *simserver.Options) { o.Flush = -1 },
			want:      "failed no_reports, copied 0, saved 0.00"},
		"no token IDs": {
			configure: func(_ int, o *simserver.Options) { o.NoTokenIDs = true },
			want:      "failed nothing_copied, copied 0, no_tokens 800, saved 0.00"},
		"no token IDs and no status": {
			configure: func(_ int, o *simserver.Options) { o.NoTokenIDs = true },
			prepare:   func(f *jobFleet) { f.setIntercept(withoutStatus) },
			want:      "failed nothing_copied, copied 0, no_tokens 800, saved 0.00"},
		"forgotten token IDs": {
			prepare: func(f *jobFleet) { f.dir.Prefixes().Reset() },
			want:    "failed nothing_copied, copied 0, tokens_forgotten 800, saved 0.00"},
		"the other server has crashed": {
			prepare: func(f *jobFleet) { f.check(f.sim.Server(1).Kill()) },
			want:    "failed nothing_copied, copied 0, target_unreachable 800, saved 0.00"},
		"the other server has another model": {
			configure: func(i int, o *simserver.Options) { o.Model = []string{"m", "other"}[i] },
			want:      "failed nothing_copied, copied 0, no_other_server 800, saved 0.00"},
		"the other server is buffer-only": {
			configure: func(i int, o *simserver.Options) { o.BufferOnly, o.MemoryOnly = i == 1, i != 1 },
			want:      "failed nothing_copied, copied 0, no_other_server 800, saved 0.00"},
		"the other server hangs": {
			prepare: func(f *jobFleet) { f.sim.Server(1).HangPrefetches(true) },
			want:    "failed nothing_copied, copied 0, not_loaded 800, saved 0.00"},
		"the other server's reports are lost": {
			prepare: func(f *jobFleet) { f.sim.Server(1).LoseReports(true) },
			want:    "failed nothing_copied, copied 0, not_loaded 800, saved 0.00"},
		"the server is a shard": {
			prepare: func(f *jobFleet) { f.dir.SetMultiNode(map[string]bool{"mp-0": true}) },
			want:    "failed unsupported, copied 0, saved 0.00"},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 2, c.configure, func(f *jobFleet) {
				f.store(0, 1, 2)
				if c.prepare != nil {
					c.prepare(f)
				}
				f.wantResult(f.drain(0), c.want)
				if mark := f.dir.CopyMark("mp-0"); !mark.Failed || f.dir.Members().Drained["mp-0"] {
					t.Errorf("got the mark %+v, want a drain that has failed", mark)
				}
			})
		})
	}
}

func TestDrain_SucceedsWithNothingToSave(t *testing.T) {
	for _, intercept := range []interceptor{nil, withoutStatus} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.setIntercept(intercept)
			f.store(0, 1, 2)
			f.store(1, 1, 2)
			f.wantResult(f.drain(0), "done, copied 0, saved 1.00")
			if n := f.prefetchesTo(1); n != 0 {
				t.Errorf("got %d prefetches, want 0", n)
			}
		})
	}
}

func TestDrain_CountsChunksWhoseReportsWereLost(t *testing.T) {
	for _, gapIsVisible := range []bool{true, false} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.store(0, 1, 3)
			f.loseReports(0, gapIsVisible, func(s *simserver.Server) { s.Store(testPrompt(4)) })
			f.wantResult(f.drain(0), "done, copied 1200, not_indexed 400, saved 0.75, index incomplete")
		})
	}
}

func TestDrain_FillsTargetWithMostUsedAndHonorsMinSaved(t *testing.T) {
	for minSaved, verdict := range map[float64]string{0.25: "done", 0.26: "failed below_min_saved"} {
		// 64 % of 14 chunks survive an eviction, and the target's own prompt takes half of that.
		withJobFleet(t, 2, func(i int, o *simserver.Options) { o.Capacity = []int{100, 14}[i] }, func(f *jobFleet) {
			f.store(0, 1, 4)
			f.store(1, 5, 5)
			f.sim.Server(0).Serve(testPrompt(3))
			f.awaitReports()
			id := f.start(registry.CommandDrain, 0, CopyRequest{MinSaved: &minSaved})
			f.wantResult(id, verdict+", copied 400, no_room 1200, saved 0.25")
			f.wantHeld(3, 3, 1, 1)
			f.wantHeld(5, 5, 1, 1)
		})
	}
}

func TestDrain_DisplacesOnlyOlderChunks(t *testing.T) {
	withJobFleet(t, 2, func(i int, o *simserver.Options) { o.Capacity = []int{100, 16}[i] }, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.store(1, 5, 6)
		time.Sleep(20 * time.Minute)
		f.store(0, 2, 2)
		f.wantResult(f.drain(0), "done, copied 400, no_room 400, saved 0.50")
		f.wantHeld(2, 2, 1, 1)
	})
}

func TestDrain_UnstagesChunksFromDisk(t *testing.T) {
	for _, elections := range []int{0, 3} {
		configure := func(i int, o *simserver.Options) {
			o.MemoryOnly = false
			o.BufferOnly = i == 0
			o.Capacity = []int{40, 1000}[i]
			o.Link = promptBytes
		}
		withJobFleet(t, 2, configure, func(f *jobFleet) {
			for n := 1; n <= 20; n++ {
				f.store(0, n, n)
			}
			id := f.drain(0)
			for range elections {
				time.Sleep(4500 * time.Millisecond)
				f.elect()
			}
			f.await(id)
			f.wantHeld(1, 20, 20, 1)
			if buffered := f.sim.Server(0).Stats().L1; buffered != 0 {
				t.Errorf("%d elections: the buffer-only server keeps %d staged chunks, want 0", elections, buffered)
			}
		})
	}
}

func TestDrain_SavesMemoryAlthoughOwnDiskHangs(t *testing.T) {
	withJobFleet(t, 2, withDisks, func(f *jobFleet) {
		f.store(0, 1, 12)
		for n := 1; n <= 8; n++ {
			f.sim.Server(0).Serve(testPrompt(n))
			f.sim.Server(0).Evict(testPrompt(n))
		}
		f.sim.Server(0).HangPrefetches(true)
		id := f.drain(0)
		time.Sleep(10 * time.Second)
		f.wantHeld(9, 12, 4, 1)
		f.wantResult(id, "done, copied 1600, not_staged 3200, saved 0.33")
	})
}

func TestDrain_HybridModelDoesNotStopOrdinaryModel(t *testing.T) {
	withJobFleet(t, 2, func(_ int, o *simserver.Options) { o.HybridModels = []string{"hybrid"} }, func(f *jobFleet) {
		hybrid := f.sim.Server(0).Engine("hybrid")
		for n := 100; n < 130; n++ {
			hybrid.Store(testPrompt(n))
			hybrid.Serve(testPrompt(n))
		}
		f.store(0, 1, 4)
		f.wantResult(f.drain(0), "done, copied 1600, prefetch_unsupported 24000, saved 0.06")
		f.wantHeld(1, 4, 4, 1)
	})
}

func TestDrain_HangingTargetsDoNotStallOthers(t *testing.T) {
	withJobFleet(t, 4, nil, func(f *jobFleet) {
		f.store(0, 1, 40)
		f.sim.Server(1).HangPrefetches(true)
		f.sim.Server(2).HangPrefetches(true)
		if took := f.wantResult(f.drain(0), "done, copied 16000, saved 1.00"); took > 40*time.Second {
			t.Errorf("the drain took %v, want at most 40s", took)
		}
	})
}

func TestDrain_WaitsForRestartedTarget(t *testing.T) {
	for _, skew := range []time.Duration{0, -5 * time.Second, 5 * time.Second} {
		withJobFleet(t, 2, func(_ int, o *simserver.Options) { o.ClockSkew = skew }, func(f *jobFleet) {
			f.store(0, 1, 3)
			f.check(f.sim.Restart(f.t.Context(), 1))
			if took := f.wantResult(f.drain(0), "done, copied 1200, saved 1.00"); took > 30*time.Second {
				t.Errorf("clock skew %v: the drain took %v, want at most 30s", skew, took)
			}
		})
	}
}

func TestDrain_AcceptsIdleServerWithSlowClock(t *testing.T) {
	withJobFleet(t, 2, func(_ int, o *simserver.Options) { o.ClockSkew = -5 * time.Second }, func(f *jobFleet) {
		f.check(f.sim.Restart(f.t.Context(), 0))
		f.wantResult(f.drain(0), "done, copied 0, saved 1.00")
	})
}

func TestDrain_WaitsForEngineOfNewTarget(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.check(f.sim.Restart(f.t.Context(), 1))
		f.sim.Server(1).Engine("m").Disconnect()
		id := f.drain(0)
		f.wantRunning(id, 2*time.Minute)
		f.sim.Server(1).Engine("m").Connect()
		f.wantResult(id, "done, copied 400, saved 1.00")
	})
}

func withoutEngine(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
	if prefetch != nil {
		return cannedResponse(http.StatusServiceUnavailable, `{"detail":"no layout registered for m"}`), nil
	}
	return nil, nil
}

func TestDrain_UnreachableTargetDoesNotUseUpRetryOfPrefix(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		var attempts atomic.Int64
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && attempts.Add(1) <= 4 {
				return nil, errors.New("connection reset")
			}
			return nil, nil
		})
		f.wantResult(f.drain(0), "done, copied 400, saved 1.00")
	})
}

func TestDrain_PausesTargetAfterHTTPError(t *testing.T) {
	withJobFleet(t, 3, nil, func(f *jobFleet) {
		f.store(0, 1, 30)
		f.setIntercept(func(server string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && server == "mp-1" {
				return cannedResponse(http.StatusInternalServerError, `{"detail":"broken"}`), nil
			}
			return nil, nil
		})
		f.wantResult(f.start(registry.CommandDrain, 0, CopyRequest{MaxRequests: 1}), "done, copied 12000, saved 1.00")
		if n := f.prefetchesTo(1); n != 1 {
			t.Errorf("the failing target got %d prefetches, want 1", n)
		}
	})
}

func TestDrain_SuccessResetsFailureCountOfTarget(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		const prompts = 3 * failuresBeforeGivingUp
		f.store(0, 1, prompts)
		var attempts atomic.Int64
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && attempts.Add(1)%2 == 0 {
				return nil, errors.New("connection reset")
			}
			return nil, nil
		})
		id := f.start(registry.CommandDrain, 0, CopyRequest{MaxRequests: 1})
		f.wantResult(id, fmt.Sprintf("done, copied %d, saved 1.00", prompts*promptBytes))
	})
}

func TestDrain_PrefersTargetThatIsReceivingThePrefix(t *testing.T) {
	withJobFleet(t, 6, nil, func(f *jobFleet) {
		for turn := range 12 {
			f.sim.Server(0).Store(append(longPrompt(1, 8), longPrompt(100+turn, 1)...))
		}
		f.awaitReports()
		f.wantResult(f.drain(0), "done, copied 2000, saved 1.00")
		if holders := f.holders(longPrompt(1, 8), 1, 2, 3, 4, 5); len(holders) != 1 {
			t.Errorf("the shared prefix was copied to the servers %v, want one server", holders)
		}
	})
}

func TestDrain_StopsUsingTargetThatLoadsNothing(t *testing.T) {
	withoutP2P := func(i int, o *simserver.Options) {
		if i == 1 {
			o.PeerDiscovery = 24 * time.Hour
		}
	}
	withJobFleet(t, 3, withoutP2P, func(f *jobFleet) {
		f.store(0, 1, 30)
		f.wantResult(f.start(registry.CommandDrain, 0, CopyRequest{MaxRequests: 1}), "done, copied 12000, saved 1.00")
		if n := f.prefetchesTo(1); n > failuresBeforePause {
			t.Errorf("the target without P2P got %d prefetches, want at most %d", n, failuresBeforePause)
		}
	})
}

func TestDrain_CopiesOnWhatAMoveHasJustDelivered(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(1, 1, 1)
		drainID := make(chan string, 1)
		f.setIntercept(func(_ string, r *http.Request, _ *Prompt) (*http.Response, error) {
			if r.Method == http.MethodDelete {
				drainID <- f.drain(0)
				time.Sleep(10 * time.Second)
			}
			return nil, nil
		})
		f.move(1, 0, testPrompt(1))
		f.wantResult(<-drainID, "done, copied 400, saved 1.00")
		time.Sleep(time.Minute)
		f.wantHeld(1, 1, 1, 1)
	})
}

func TestDrain_EndsAlthoughEnginesKeepStoring(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 50)
		id := f.drain(0)
		for n := 100; !f.finished(id); n++ {
			if n == 300 {
				t.Fatalf("the drain is still running: %s", f.describe(id))
			}
			f.sim.Server(0).Store(testPrompt(n))
			time.Sleep(300 * time.Millisecond)
		}
		if got := f.describe(id); !strings.HasPrefix(got, "done") || !strings.Contains(got, "left") {
			t.Errorf("got %s, want a drain that has succeeded with something left", got)
		}
		f.wantHeld(1, 50, 50, 1)
	})
}

func TestDrain_WorksWithBoundedSetOfPeers(t *testing.T) {
	const servers = maxPeers + 20
	withJobFleet(t, servers, func(_ int, o *simserver.Options) { o.PeerDiscovery = -1 }, func(f *jobFleet) {
		for i := servers - 10; i < servers; i++ {
			f.sim.Server(i).Store(testPrompt(i))
		}
		f.store(0, servers-12, servers-1)
		var probes atomic.Int64
		f.setIntercept(func(_ string, r *http.Request, _ *Prompt) (*http.Response, error) {
			if r.URL.Path == "/status" {
				probes.Add(1)
			}
			return nil, nil
		})
		f.wantResult(f.drain(0), "done, copied 800, saved 1.00")
		if limit := int64(2*(maxPeers+1) + 1); probes.Load() > limit {
			t.Errorf("got %d status requests, want at most %d in two passes", probes.Load(), limit)
		}
	})
}

func slowCopy() CopyRequest {
	return CopyRequest{BytesPerSecond: new(int64(promptBytes)), MaxRequests: 1}
}

func TestDrain_KeepsIDAndProgressAcrossLeaderChanges(t *testing.T) {
	withJobFleet(t, 3, func(i int, o *simserver.Options) { o.Capacity = []int{1000, 50, 50}[i] }, func(f *jobFleet) {
		f.store(0, 1, 20)
		id := f.start(registry.CommandDrain, 0, slowCopy())
		var copied int64
		for elections := 0; !f.finished(id) && elections < 4; elections++ {
			time.Sleep(6 * time.Second)
			f.elect()
			job, _ := f.dir.Job(id)
			if job.CopyProgress.CopiedBytes <= copied || f.drain(0) != id {
				t.Errorf("after an election: got %s, want the same job with more than %d bytes", f.describe(id), copied)
			}
			copied = job.CopyProgress.CopiedBytes
		}
		f.await(id)
		job, _ := f.dir.Job(id)
		truth := float64(f.countHeld(1, 20, 1, 2)) / 20
		if got := job.CopyProgress.SavedFraction(); truth != 0.8 || got > truth || got < truth-0.1 {
			t.Errorf("got %s and a true fraction of %.2f, want 0.8 and a close lower bound", f.describe(id), truth)
		}
	})
}

func TestDrain_DoesNotCountCopiesLostAfterLeaderChange(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 20)
		id := f.start(registry.CommandDrain, 0, slowCopy())
		time.Sleep(12 * time.Second)
		f.check(f.sim.Server(1).Kill())
		f.elect()
		f.await(id)
		if got := f.describe(id); !strings.HasPrefix(got, "failed") || !strings.HasSuffix(got, "saved 0.00") {
			t.Errorf("got %s, want a failure with nothing saved", got)
		}
	})
}

func TestDrain_MakesProgressInShortTermsAtLowRate(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		prompt := longPrompt(1, 100)
		f.sim.Server(0).Store(prompt)
		f.awaitReports()
		f.start(registry.CommandDrain, 0, CopyRequest{BytesPerSecond: new(int64(1))})
		for range 2 * maxParts {
			time.Sleep(3 * time.Second)
			f.elect()
		}
		if len(f.holders(prompt, 1)) == 0 {
			t.Errorf("the target has %d of %d tokens", f.sim.Server(1).HoldsInL1(prompt), len(prompt))
		}
	})
}

func TestDrain_SecondRequestChangesOnlyGivenLimits(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.setLevel(level)
			f.store(0, 1, 90)
			id := f.start(registry.CommandDrain, 0, slowCopy())
			f.wantRunning(id, 20*time.Second)
			want := directory.CopyMark{Event: f.drain(0), Drain: true, Bytes: promptBytes, Requests: 1, Window: 3600}
			if got := f.dir.CopyMark("mp-0"); got != want || got.Event != id {
				t.Errorf("level %d: got the mark %+v, want %+v with the ID %s", level, got, want, id)
			}
			f.start(registry.CommandDrain, 0, CopyRequest{BytesPerSecond: new(int64(0)), MaxRequests: MaxRequests})
			if took := f.wantResult(id, "done, copied 36000, saved 1.00"); took > 10*time.Second {
				t.Errorf("level %d: the drain took %v without limits, want at most 10s", level, took)
			}
		})
	}
}

func TestDrain_EndsWhenCancelledOrServerLeaves(t *testing.T) {
	for want, end := range map[string]func(f *jobFleet){
		"failed cancelled":   func(f *jobFleet) { f.check(f.StopCopying(f.t.Context(), "mp-0", true)) },
		"failed server_left": func(f *jobFleet) { f.check(f.sim.Restart(f.t.Context(), 0)) },
		"failed restored":    func(f *jobFleet) { f.dir.MarkRestored() },
	} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.store(0, 1, 20)
			id := f.start(registry.CommandDrain, 0, slowCopy())
			f.check(f.StopCopying(f.t.Context(), "mp-0", false)) // Cancelling a warm-up does not end a drain.
			f.wantRunning(id, 8*time.Second)
			end(f)
			time.Sleep(5 * time.Second)
			sent := f.prefetchesTo(1)
			time.Sleep(time.Minute)
			if got := f.describe(id); !strings.HasPrefix(got, want) || f.prefetchesTo(1) != sent {
				t.Errorf("got %s and %d more prefetches, want %s and none", got, f.prefetchesTo(1)-sent, want)
			}
			if _, marked := f.dir.MarkingJob("mp-0"); marked || f.dir.Draining("mp-0") {
				t.Errorf("%s: the server is still marked", want)
			}
		})
	}
}

func TestDrain_MarkSurvivesPartitionButNotRestart(t *testing.T) {
	for _, level := range []int{registry.Level3, registry.Level4} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.setLevel(level)
			f.store(0, 1, 1)
			f.await(f.drain(0))
			time.Sleep(time.Second)
			f.expire(0)
			f.elect()
			time.Sleep(time.Minute)
			if level == registry.Level3 {
				f.store(0, 2, 2) // At this level, only the next report proves that the process is the same.
			}
			if !f.dir.Draining("mp-0") {
				t.Errorf("level %d: the same process has registered again and is not drained", level)
			}
			f.check(f.sim.Restart(f.t.Context(), 0))
			time.Sleep(time.Minute)
			if f.dir.Draining("mp-0") {
				t.Errorf("level %d: the server has restarted and is still drained", level)
			}
		})
	}
}

func TestDrain_ContinuesWhenServerRegistersAgain(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 20)
		id := f.start(registry.CommandDrain, 0, slowCopy())
		time.Sleep(8 * time.Second)
		f.expire(0)
		f.wantResult(id, "done, copied 8000, saved 1.00")
	})
}

func TestDrain_Level3DrainResumesAndIsAdoptedAtLevel4(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.setLevel(registry.Level3)
		f.store(0, 1, 30)
		minSaved := CopyRequest{Kind: registry.CommandDrain, Server: "mp-0", MinSaved: new(0.5)}
		if _, err := f.StartCopy(f.t.Context(), minSaved); !errors.Is(err, ErrMinSavedUnsupported) {
			t.Errorf("min_saved at level 3: got %v, want ErrMinSavedUnsupported", err)
		}
		first := f.start(registry.CommandDrain, 0, slowCopy())
		time.Sleep(8 * time.Second)
		f.elect()
		time.Sleep(8 * time.Second)
		id := f.dir.CopyMark("mp-0").Event
		if _, isJob := f.dir.Job(id); id == first || isJob {
			t.Fatalf("at level 3: got the ID %s (job: %t), want a new event after %s", id, isJob, first)
		}

		f.setLevel(registry.Level4)
		f.wantRunning(id, 3*time.Second)
		f.elect()
		f.await(id)
		if got := f.describe(id); !strings.HasPrefix(got, "done") || !strings.HasSuffix(got, "saved 1.00") {
			t.Errorf("got %s, want a drain that has saved everything", got)
		}
		f.wantHeld(1, 30, 30, 1)
		if listed := f.state.Operations(registry.EventFilter{Kind: registry.CommandDrain}, 10); len(listed) != 2 {
			t.Errorf("got %d drains in the list of operations, want 2", len(listed))
		}
	})
}

// A lost store makes the holder's key count exceed the directory's. That surplus must not hide a lost delete.
func TestDrain_NoticesLostDeleteOnHolderWithUnindexedKeys(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		holder := f.sim.Server(1)
		f.store(0, 1, 1)
		f.loseReports(1, true, func(s *simserver.Server) { s.Store(longPrompt(7, 3*promptChunks)) })
		request := holder.Lookup(testPrompt(1))
		f.awaitReports()

		id := f.drain(0)
		time.Sleep(10300 * time.Millisecond)
		holder.LoseReports(true)
		request.Abort()
		f.await(id)
		if got := f.describe(id); strings.HasSuffix(got, "saved 1.00") && len(f.holders(testPrompt(1), 1)) == 0 {
			t.Errorf("got %s, but the holder has deleted its temporary copy", got)
		}
	})
}

func TestDrain_AfterRestoreWaitsForTheServerToRegisterAgain(t *testing.T) {
	for running, want := range map[bool]string{
		true:  "done, copied 400, saved 1.00, index incomplete",
		false: "failed no_reports, copied 0, saved 0.00",
	} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.store(0, 1, 1)
			time.Sleep(firstEventsWait)
			f.dir.MarkRestored()
			if !running {
				f.check(f.sim.Server(0).Kill())
			}
			f.wantResult(f.drain(0), want)
		})
	}
}
