package jobs_test

import (
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/simulation"
	"github.com/kvctrl/kvctrl/registry"
)

// This file tests jobs against requests and evictions that happen while the job runs.

// withAndWithoutStatus runs a test with two servers that have GET /status, and with two that do not.
func withAndWithoutStatus(t *testing.T, test func(f *fleet)) {
	withFleet(t, 2, nil, test)
	withFleet(t, 2, nil, func(f *fleet) {
		f.noStatus = true
		test(f)
	})
}

func TestMove_TemporaryCopyReplacesConfirmedCopy(t *testing.T) {
	for after := 500 * time.Millisecond; after <= 2*time.Second; after += 250 * time.Millisecond {
		withAndWithoutStatus(t, func(f *fleet) {
			f.onServer(0).store(onePrompt(1))
			id := f.move(0, 1, testPrompt(1))
			f.Run(after)
			if f.Finished(id) {
				return
			}
			f.Server(1).Evict(testPrompt(1))
			f.After(3*time.Second, f.Server(1).Lookup(testPrompt(1)))
			f.WantSomeHolder(testPrompt(1), id)
		})
	}
}

func TestMove_SecondSurveyDoesNotHideOvertakingRequest(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		var once sync.Once
		f.onPrefetch = func(string, *plan.Prompt) error {
			once.Do(func() { f.After(time.Minute, f.Server(1).Lookup(testPrompt(1))) })
			return nil
		}
		id := f.move(0, 1, testPrompt(1))
		f.Run(3 * time.Second)
		f.loseReports(1, true, func(s simulation.Server) { s.Store(testPrompt(7)) })
		f.WantSomeHolder(testPrompt(1), id)
	})
}

// withOtherModel gives servers 0 and 1 a second model, and server 2 only that model.
func withOtherModel(server int, o *options) {
	if server == 2 {
		o.Engines = engines("other")
	} else {
		o.Engines = engines("m", "other")
	}
}

func TestJob_IgnoresOtherModelWithSameTokens(t *testing.T) {
	for want, start := range map[string]func(f *fleet) string{
		"done, deleted 4, skipped 0":   func(f *fleet) string { return f.move(0, 1, testPrompt(1)) },
		"done, copied 400, saved 1.00": func(f *fleet) string { return f.drain(0) },
	} {
		withFleet(t, 3, withOtherModel, func(f *fleet) {
			f.onServer(0).store(onePrompt(1))
			f.onServer(2).store(onePrompt(1))
			id := start(f)
			for !f.Finished(id) {
				abort := f.Server(1).Engine("other").Lookup(testPrompt(1))
				f.Run(100 * time.Millisecond)
				abort()
				f.Run(900 * time.Millisecond)
			}
			f.WantResult(id, want)
		})
	}
}

func TestDrain_EndsWithSparseStoresAndBusyTarget(t *testing.T) {
	withFleet(t, 3, withOtherModel, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 5))
		f.onServer(2).store(onePrompt(50))
		f.Server(1).Engine("other").Lookup(testPrompt(50))
		f.AwaitReports()
		id := f.drain(0)
		began := f.Now()
		for n := 100; !f.Finished(id); n++ {
			if f.Now().Sub(began) > 3*time.Minute {
				f.t.Fatalf("the drain is still running: %s", f.Describe(id))
			}
			f.Server(0).Store(testPrompt(n))
			f.Run(10 * time.Second)
		}
		if held := f.onServer(1).count(promptRange(1, 5)); held != 5 {
			f.t.Errorf("the target has %d of the 5 prompts that preceded the drain: %s", held, f.Describe(id))
		}
	})
}

func TestDrain_StagesChunksThatLeaveL1DuringPass(t *testing.T) {
	withFleet(t, 3, withDisks, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 20))
		id := f.start(registry.CommandDrain, 0, slowCopy())
		f.Run(4 * time.Second)
		for n := 17; n <= 20; n++ {
			f.Server(0).Evict(testPrompt(n))
		}
		f.WantResult(id, "done, copied 8000, saved 1.00")
	})
}

func TestDrain_CountsEvictedChunksAsUnsaved(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.onServer(0).store(promptRange(1, 20))
		request := slowCopy()
		request.MinSavedPPM = 1_000_000
		id := f.start(registry.CommandDrain, 0, request)
		f.Run(4 * time.Second)
		for n := 11; n <= 20; n++ {
			f.Server(0).Evict(testPrompt(n))
		}
		f.Await(id)
		held := float64(f.onServer(1).count(promptRange(1, 20))) / 20
		result := f.Describe(id)
		if f.job(id).CopyProgress.SavedFraction() != held || !strings.Contains(result, "evicted") ||
			!strings.HasPrefix(result, "failed below_min_saved") {
			f.t.Errorf("the target has %.2f of the prompts, and the drain reports: %s", held, result)
		}
	})
}
