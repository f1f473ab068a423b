package jobs_test

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

func TestJob_KeepsRequestsWithinLoadTimeout(t *testing.T) {
	const (
		prompts         = 4
		chunksPerPrompt = 128
		totalChunks     = prompts * chunksPerPrompt
	)
	for _, c := range []struct {
		link        int64 // bytes per second
		chunkBytes  int64
		maxTimeouts int
	}{
		{link: 1250e6, chunkBytes: 80 << 20, maxTimeouts: 0},
		// At this rate, even the first requests miss the deadline.
		{link: 12 << 20, chunkBytes: 10 << 20, maxTimeouts: 4},
	} {
		for _, kind := range []registry.CommandKind{registry.CommandDrain, registry.CommandWarm} {
			slowLink := func(_ int, o *options) {
				o.ObjectBytes, o.L1Objects, o.Link = c.chunkBytes, 5*totalChunks, c.link
			}
			withFleet(t, 2, slowLink, func(f *fleet) {
				for n := 1; n <= prompts; n++ {
					f.Server(0).Store(longPrompt(n, chunksPerPrompt))
				}
				f.AwaitReports()
				server := 0 // Both jobs copy from server 0 to server 1.
				if kind == registry.CommandWarm {
					server = 1
				}
				took := f.Await(f.start(kind, server, directory.CopySpec{}))
				held := f.Server(1).Cache().Len(mpmodel.L1)
				timeouts := f.Server(1).Cache().Counters().LoadTimeouts
				ideal := time.Duration(totalChunks*c.chunkBytes/c.link) * time.Second
				if held != totalChunks || int(timeouts) > c.maxTimeouts || took > ideal*5/4+10*time.Second {
					t.Errorf("%s at %d B/s: got %d chunks and %d timeouts in %v, want 512 and at most %d in about %v",
						kind, c.link, held, timeouts, took, c.maxTimeouts, ideal)
				}
			})
		}
	}
}

func TestDrain_BlamesItsOwnServerForFailedStaging(t *testing.T) {
	failPrefetches := func(f *fleet, count int) {
		attempts := 0
		f.onPrefetch = func(server string, _ *plan.Prompt) error {
			if server != serverID(0) {
				return nil
			}
			attempts++
			if attempts <= count {
				return errReset
			}
			return nil
		}
	}
	// Of the 12 chunks, the server has 6 only on its disk: all of prompt 2, and half of prompt 3.
	for want, spoil := range map[string]func(f *fleet){
		"done, copied 600, no_source_engine 600, saved 0.50": func(f *fleet) {
			f.Server(0).SetConnected(false)
		},
		"done, copied 600, not_staged 600, saved 0.50": func(f *fleet) { failPrefetches(f, 1000) },
		"done, copied 1200, saved 1.00":                func(f *fleet) { failPrefetches(f, 3) },
	} {
		withFleet(t, 2, withDisks, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 3))
			f.Server(0).Evict(testPrompt(2))
			f.Server(0).EvictSuffix(testPrompt(3), 2*simulation.ChunkSize)
			spoil(f)
			f.WantResult(f.drain(0), want)
		})
	}
}

func TestJob_CopiesPromptWhoseBeginningIsMissing(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		withFleet(t, 2, withCapacities(100, 20), func(f *fleet) { // Each request loads one chunk.
			prompt := longPrompt(1, 8)
			f.Server(0).Store(prompt)
			f.AwaitReports()
			objects := f.Server(0).Objects(prompt)
			f.Server(0).Cache().Delete(f.Now(), []mpmodel.Object{objects[0], objects[3]}, "l1", false)
			f.AwaitReports()
			// The job copies the remaining 6 chunks instead of the usual 4.
			f.WantResult(job.start(f), strings.Replace(job.want, "400", "600", 1))
		})
	}
}

func TestDrain_SpendsNoTimeOnChunksEvictedSinceTheScan(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 100))
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.WantRunning(id, 5*time.Second)
		for n := 11; n <= 100; n++ {
			f.Server(0).Evict(testPrompt(n))
		}
		if took := f.WantResult(id, "done, copied 4000, evicted 36000, saved 0.10"); took > 20*time.Second {
			t.Errorf("the drain took another %v, want at most 20s", took)
		}
	})
}

func TestDrain_LostReportCannotSatisfyMinSaved(t *testing.T) {
	for _, reveal := range []bool{false, true} {
		for evictions := range 3 { // The index then lists fewer keys than the server, as many, or more.
			withFleet(t, 2, nil, func(f *fleet) {
				f.onServer(0).store(promptRange(1, 4))
				f.onServer(1).store(promptRange(1, 2))
				f.loseReports(0, reveal, func(s simulation.Server) {
					s.Store(testPrompt(5))
					for n := range evictions {
						s.Evict(testPrompt(1 + n))
					}
				})
				id := f.start(registry.CommandDrain, 0, minSaved(0.1))
				f.Await(id)
				got := f.Describe(id)
				if !strings.HasPrefix(got, "failed below_min_saved") || !strings.HasSuffix(got, "index incomplete") {
					t.Errorf("%d lost evictions, gap visible: %t: got %s, want a failure", evictions, reveal, got)
				}
			})
		}
	}
}

func TestDrain_MinSavedRequiresReportFromIdleServer(t *testing.T) {
	for name, fault := range map[string]func(f *fleet){
		"the engine has disconnected": func(f *fleet) { f.Server(0).SetConnected(false) },
		"all reports are lost":        func(f *fleet) { f.Server(0).LoseReports(true) },
		"the first requested report is lost": func(f *fleet) {
			f.Server(0).LoseReports(true)
			f.After(5*time.Second, func() { f.Server(0).LoseReports(false) })
		},
		"the server has no status": func(f *fleet) { f.noStatus = true },
	} {
		withFleet(t, 2, nil, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 4))
			f.onServer(1).store(promptRange(1, 4))
			f.loseReports(0, false, func(s simulation.Server) { // The key count stays the same.
				s.Store(testPrompt(5))
				s.Evict(testPrompt(4))
			})
			fault(f)
			id := f.start(registry.CommandDrain, 0, minSaved(1.0))
			f.Await(id)
			if message := f.job(id).Result.Message; !strings.Contains(message, "cannot be verified") {
				t.Errorf("%s: got %s (%s), want an unverifiable minimum", name, f.Describe(id), message)
			}
		})
	}
}

func TestDrain_MinSavedRetriesRefusedRequestForReport(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.onServer(1).store(onePrompt(1))
		f.onPrefetch = func(string, *plan.Prompt) error {
			if f.prefetchesTo(0) <= 2 {
				return refusal("busy")
			}
			return nil
		}
		f.WantResult(f.start(registry.CommandDrain, 0, minSaved(1.0)), "done, copied 0, saved 1.00")
		if sent := f.prefetchesTo(0); sent != 3 {
			t.Errorf("got %d prefetches, want 3", sent)
		}
	})
}

func TestDrain_EmptyServerSatisfiesMinSaved(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.WantResult(f.start(registry.CommandDrain, 0, minSaved(1.0)), "done, copied 0, saved 1.00")
	})
}

func TestDrain_LateReportDoesNotFailMinSaved(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.onServer(1).store(promptRange(1, 2))
		f.Server(0).DelayReports(true)
		f.Server(0).Store(testPrompt(2))
		f.After(2500*time.Millisecond, func() { f.Server(0).DelayReports(false) })
		f.WantResult(f.start(registry.CommandDrain, 0, minSaved(1.0)), "done, copied 0, saved 1.00")
	})
}

func TestDrain_DoesNotWaitForNewServerThatServesAnotherModel(t *testing.T) {
	twoModels := func(i int, o *options) { o.Engines = engines([]string{"m", "other"}[i]) }
	withFleet(t, 2, twoModels, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.Server(1).Restart()
		took := f.WantResult(f.drain(0), "failed nothing_copied, copied 0, no_other_server 400, saved 0.00")
		if took > 20*time.Second {
			t.Errorf("the drain took %v, want at most 20s", took)
		}
	})
}

func TestJob_WaitsForSlowPeerHandshake(t *testing.T) {
	for name, job := range jobsToServer1 {
		if name == "move" {
			continue
		}
		withFleet(t, 2, func(_ int, o *options) { o.PeerDiscovery = time.Minute }, func(f *fleet) {
			f.onServer(0).store(onePrompt(1))
			f.Server(1).Restart()
			f.WantResult(job.start(f), job.want)
		})
	}
}

func TestDrain_IndexRepairsObeyRateLimit(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 8))
		f.loseReportsAtFirstPrefetch(20*time.Second, nil)
		id := f.start(registry.CommandDrain, 0, directory.CopySpec{BytesPerSecond: promptBytes})
		f.WantRunning(id, 20*time.Second)
		if sent := f.prefetchesTo(1); sent <= 8 || sent > 20 {
			t.Errorf("got %d prefetches in 20s, want some repairs and at most one prefetch per second", sent)
		}
		f.WantResult(id, "done, copied 3200, saved 1.00")
	})
}
