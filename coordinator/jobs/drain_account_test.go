package jobs_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
	"github.com/kvctrl/kvctrl/registry"
)

func (f *fleet) drainForRestart(server int, spec directory.CopySpec) string {
	spec.MaxRequests, spec.WindowSeconds = 4, 3600
	return f.StartRestartDrain(server, spec)
}

// wantReview compares the present account of a finished drain.
func (f *fleet) wantReview(id, want string) {
	f.t.Helper()
	f.AwaitReports()
	job := f.job(id)
	r := jobs.ReviewDrains(f.Directory(), []directory.Job{*job}, registry.Micros(f.Now().UnixMicro()))[job.Server.ID]
	got := fmt.Sprintf("saved %.2f, lost %d, new %d", r.SavedFraction, r.LostBytes, r.NewBytes)
	if r.Outdated {
		got += ", outdated"
	}
	if r.Shortfall(job, false) != nil {
		got += ", below the minimum"
	}
	if got != want {
		f.t.Errorf("review:\n got %s\nwant %s", got, want)
	}
}

func TestDrain_RestartReliesOnlyOnPersistentL2(t *testing.T) {
	for adapter, want := range map[string]string{
		"fs":      "done, copied 400, saved 1.00",
		"mock":    "done, copied 1600, saved 1.00",
		"unknown": "done, copied 1600, saved 1.00",
	} {
		withFleet(t, 2, func(_ int, o *options) { o.Adapter = adapter }, func(f *fleet) {
			f.onServer(0).store(promptRange(1, 4))
			s := f.Server(0)
			s.Evict(testPrompt(1))
			s.Cache().Delete(f.Now(), s.Objects(testPrompt(2)), "l2", false)
			f.AwaitReports()
			id := f.drainForRestart(0, minSaved(1))
			f.WantResult(id, want)
			f.onServer(1).wantAll(onePrompt(2))
			f.wantReview(id, "saved 1.00, lost 0, new 0")
		})
	}
}

func TestDrain_RestartOfFullFleetDisplacesNothing(t *testing.T) {
	withFleet(t, 2, func(_ int, o *options) { o.Adapter, o.L1Objects = "fs", 20 }, func(f *fleet) {
		f.onServer(1).store(promptRange(11, 13))
		f.onServer(0).store(promptRange(1, 3))
		f.WantResult(f.drainForRestart(0, minSaved(1)), "done, copied 0, saved 1.00")
		f.onServer(1).wantAll(promptRange(11, 13))
		f.WantResult(f.drain(0), "failed nothing_copied, copied 0, no_room 1200, saved 0.00")
	})
}

func TestDrain_RepetitionContinuesTheAccount(t *testing.T) {
	withFleet(t, 2, withCapacities(100, 20), func(f *fleet) { // The target takes three prompts.
		f.onServer(1).store(onePrompt(9))
		f.onServer(0).store(onePrompt(9)) // This one is never at risk.
		f.onServer(0).store(promptRange(1, 4))
		f.WantResult(f.drain(0), "done, copied 800, no_room 800, saved 0.50")
		for range 2 {
			f.WantResult(f.start(registry.CommandDrain, 0, minSaved(0.5)), "done, copied 0, no_room 800, saved 0.50")
		}
		f.onServer(0).store(promptRange(5, 8))
		f.WantResult(f.drain(0), "done, copied 0, no_room 2400, saved 0.25")
	})
}

func TestDrain_RepetitionDoesNotCountLostCopies(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(1).store(promptRange(5, 8))
		f.onServer(0).store(promptRange(1, 8))
		f.WantResult(f.drain(0), "done, copied 1600, saved 1.00")
		f.WantResult(f.drain(0), "done, copied 0, saved 1.00")

		f.Server(1).Evict(testPrompt(1))
		f.Server(1).SetConnected(false)
		f.AwaitReports()
		f.WantResult(f.drain(0), "done, copied 0, no_other_server 400, saved 0.75")
	})
}

func TestDrain_AccountOmitsWhatIsStoredDuringTheDrain(t *testing.T) {
	withFleet(t, 2, withCapacities(1000, 64), func(f *fleet) { // The target takes ten prompts.
		f.onServer(0).store(promptRange(1, 10))
		for range 3 { // These are worth more than the new ones.
			for n := 1; n <= 10; n++ {
				f.Server(0).Serve(testPrompt(n))
			}
		}
		spec := slowCopy()
		spec.MinSavedPPM = 1e6
		id := f.start(registry.CommandDrain, 0, spec)
		for n := 100; !f.Finished(id); n++ {
			f.Server(0).Store(longPrompt(n, 1))
			f.Run(500 * time.Millisecond)
		}
		progress := f.job(id).CopyProgress
		held := int64(f.onServer(1).count(promptRange(1, 10))) * promptBytes
		// The first scan cannot tell what was stored in the two seconds before it.
		if total := progress.TotalBytes(); total > 10*promptBytes+5*chunkBytes || progress.SavedBytes < held {
			t.Errorf("got %d of %d bytes saved (%s), and the target has %d of the original 4000",
				progress.SavedBytes, total, f.Describe(id), held)
		}
	})
}

func TestDrain_ReportsUnconfirmedCopiesAsPendingWhileItRuns(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 20))
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.WantRunning(id, 10*time.Second)
		report := string(jobview.Report(f.job(id)))
		if !strings.Contains(report, `"unsaved":[],"pending_bytes":`) ||
			!strings.Contains(report, `"at_risk_bytes":8000`) {
			t.Errorf("got %s, want pending bytes, 8000 at risk and nothing skipped", report)
		}
	})
}

func TestDrain_VerifiesIdleServerThatHoldsNoBeginningOfAPrompt(t *testing.T) {
	withoutHead := func(f *fleet) {
		s := f.Server(0)
		s.Cache().Delete(f.Now(), s.Objects(testPrompt(1))[:2], "l1", false)
	}
	for name, c := range map[string]struct {
		configure func(int, *options)
		prepare   func(*fleet)
	}{
		"a peer holds it": {nil, func(f *fleet) { f.Server(1).Store(longPrompt(1, 2)); withoutHead(f) }},
		"nobody holds it": {nil, withoutHead},
		"L1 is empty":     {withDisks, func(f *fleet) { f.Server(0).Evict(testPrompt(1)) }},
	} {
		for _, losesReport := range []bool{false, true} {
			withFleet(t, 2, c.configure, func(f *fleet) {
				f.onServer(0).store(onePrompt(1))
				c.prepare(f)
				f.Run(10 * time.Second)
				if losesReport {
					f.loseReports(0, false, func(s simulation.Server) {
						s.Store(longPrompt(7, 1))
						s.Cache().Delete(f.Now(), s.Objects(longPrompt(7, 1)), "all", false)
					})
				}
				before := f.Server(0).Cache().Len(mpmodel.L1)
				id := f.start(registry.CommandDrain, 0, minSaved(1))
				f.Await(id)
				if got := f.Describe(id); strings.HasPrefix(got, "done") == losesReport {
					t.Errorf("%s, lost report: %t: got %s (%s)", name, losesReport, got, f.job(id).Result.Message)
				}
				if loaded := f.Server(0).Cache().Len(mpmodel.L1) - before; loaded > 1 {
					t.Errorf("%s: the probes have loaded %d chunks, want at most 1", name, loaded)
				}
			})
		}
	}
}

func TestDrain_MinimumOfIdleServerWithoutIndexedChunks(t *testing.T) {
	const (
		succeeds     = "done, copied 0, saved 1.00"
		unverifiable = "failed below_min_saved, copied 0, saved 1.00"
	)
	for name, c := range map[string]struct {
		adapter                          string
		restart, peerHasData, hiddenFile bool
		want                             string
	}{
		"no disk":                      {want: succeeds},
		"restart":                      {adapter: "fs", restart: true, want: succeeds},
		"restart with a hidden file":   {adapter: "fs", restart: true, hiddenFile: true, want: succeeds},
		"restart with a volatile L2":   {adapter: "mock", restart: true, want: unverifiable},
		"removal from an empty fleet":  {adapter: "fs", want: unverifiable},
		"removal with a peer to probe": {adapter: "fs", peerHasData: true, want: succeeds},
		"removal with a hidden file": {adapter: "fs", peerHasData: true, hiddenFile: true,
			want: unverifiable + ", index incomplete"},
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, 2, func(_ int, o *options) { o.Adapter = c.adapter }, func(f *fleet) {
				if c.peerHasData {
					f.onServer(1).store(onePrompt(1))
				}
				if c.hiddenFile {
					f.loseReports(0, false, func(s simulation.Server) {
						s.Store(testPrompt(2))
						f.AwaitReports()
						s.Evict(testPrompt(2))
					})
				}
				if c.restart {
					f.WantResult(f.drainForRestart(0, minSaved(1)), c.want)
				} else {
					f.WantResult(f.start(registry.CommandDrain, 0, minSaved(1)), c.want)
				}
			})
		})
	}
}

func TestReviewDrains_TellsLostCopiesFromNewData(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		source, peer := f.Server(0), f.Server(1)
		f.onServer(1).store(promptRange(6, 20))
		f.onServer(0).store(promptRange(1, 20))
		id := f.start(registry.CommandDrain, 0, minSaved(0.8))
		f.WantResult(id, "done, copied 2000, saved 1.00")
		f.wantReview(id, "saved 1.00, lost 0, new 0")

		peer.Evict(testPrompt(6))
		peer.Evict(testPrompt(7))
		f.wantReview(id, "saved 0.90, lost 800, new 0") // 18 of the 20 prompts, and all that were at risk
		peer.Evict(testPrompt(1))
		f.wantReview(id, "saved 0.80, lost 1200, new 0")
		source.Store(testPrompt(30))
		f.wantReview(id, "saved 0.80, lost 1200, new 400, outdated")
		peer.Store(testPrompt(30))
		source.Evict(testPrompt(6))
		source.Evict(testPrompt(7))
		peer.Evict(testPrompt(2))
		f.wantReview(id, "saved 0.60, lost 800, new 0, outdated, below the minimum")
	})
}

func TestReviewDrains_NoticesLossOfCopiesThatPrecededTheDrain(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 20))
		f.onServer(1).store(promptRange(1, 20))
		id := f.drain(0)
		f.WantResult(id, "done, copied 0, saved 1.00")
		f.Server(1).Evict(testPrompt(1))
		f.wantReview(id, "saved 0.95, lost 400, new 0")
		f.Server(1).Restart()
		f.wantReview(id, "saved 0.00, lost 8000, new 0, outdated")
	})
}

func TestReviewDrains_EvictionsOnTheServerHideNoLostCopy(t *testing.T) {
	withFleet(t, 2, withCapacities(100, 26), func(f *fleet) { // The target takes four prompts.
		f.onServer(0).store(promptRange(1, 5))
		id := f.drain(0)
		f.WantResult(id, "done, copied 1600, no_room 400, saved 0.80")
		var saved []int
		for n := 1; n <= 5; n++ {
			if f.Server(1).Holds(testPrompt(n)) {
				saved = append(saved, n)
			} else {
				f.Server(0).Evict(testPrompt(n))
			}
		}
		f.Server(0).Evict(testPrompt(saved[0])) // Its copy still exists.
		f.Server(1).Evict(testPrompt(saved[1]))
		f.wantReview(id, "saved 0.60, lost 400, new 0")
	})
}

func TestReviewDrains_EstimatesKeysOfUnknownSize(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 4))
		f.AwaitReports()
		// Remove the sizes of the first prompt's keys, as if a repair had added them.
		table, keys := f.Directory().Chunks(), f.Server(0).Keys(testPrompt(1))
		var entry chunks.Entry
		table.Find(keys[0], &entry)
		source := entry.Placements[0].Holder
		families, runs := mpfsm.Runs(keys, make([]int64, len(keys)))
		table.Delete(source, families, runs)
		table.Store(source, families, runs)

		id := f.drain(0)
		f.WantResult(id, "done, copied 1600, saved 1.00")
		f.Server(1).Evict(testPrompt(1))
		f.wantReview(id, "saved 0.75, lost 400, new 0")
	})
}
