package servers

import (
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

// This file tests jobs against requests and evictions that happen while the job runs.

// wantSomeHolder waits until all requests have ended, and checks that server 0 or 1 has the prompt.
func (f *jobFleet) wantSomeHolder(prompt []int64, jobs ...string) {
	f.t.Helper()
	var results []string
	for _, id := range jobs {
		f.await(id)
		results = append(results, f.describe(id))
	}
	time.Sleep(2 * time.Minute)
	if len(f.holders(prompt, 0, 1)) == 0 {
		f.t.Errorf("no server has the prompt after the jobs: %q", results)
	}
}

// withAndWithoutStatus runs a test with two servers that have GET /status, and with two that do not.
func withAndWithoutStatus(t *testing.T, test func(f *jobFleet)) {
	withJobFleet(t, 2, nil, test)
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.setIntercept(withoutStatus)
		test(f)
	})
}

func TestMove_OpposingMovesWithRequestAfterFirstDelete(t *testing.T) {
	for offset := time.Duration(0); offset < time.Second; offset += 250 * time.Millisecond {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.store(0, 1, 1)
			f.store(1, 1, 1)
			time.Sleep(offset)
			var once sync.Once
			f.setIntercept(func(server string, r *http.Request, _ *Prompt) (*http.Response, error) {
				if r.Method != http.MethodDelete {
					return nil, nil
				}
				response, err := f.sim.RoundTrip(r)
				once.Do(func() {
					source := f.sim.Server(0)
					if server != serverID(0) {
						source = f.sim.Server(1)
					}
					time.AfterFunc(3*time.Second, source.Lookup(testPrompt(1)).Abort)
				})
				return response, err
			})
			f.wantSomeHolder(testPrompt(1), f.move(0, 1, testPrompt(1)), f.move(1, 0, testPrompt(1)))
		})
	}
}

func TestMove_TemporaryCopyReplacesConfirmedCopy(t *testing.T) {
	for after := 500 * time.Millisecond; after <= 2*time.Second; after += 250 * time.Millisecond {
		withAndWithoutStatus(t, func(f *jobFleet) {
			f.store(0, 1, 1)
			id := f.move(0, 1, testPrompt(1))
			time.Sleep(after)
			if f.finished(id) {
				return
			}
			f.sim.Server(1).Evict(testPrompt(1))
			time.AfterFunc(3*time.Second, f.sim.Server(1).Lookup(testPrompt(1)).Abort)
			f.wantSomeHolder(testPrompt(1), id)
		})
	}
}

func TestMove_SecondSurveyDoesNotHideOvertakingRequest(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		var once sync.Once
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil {
				once.Do(func() { time.AfterFunc(time.Minute, f.sim.Server(1).Lookup(testPrompt(1)).Abort) })
			}
			return nil, nil
		})
		id := f.move(0, 1, testPrompt(1))
		time.Sleep(3 * time.Second)
		f.loseReports(1, true, func(s *simserver.Server) { s.Store(testPrompt(7)) })
		f.wantSomeHolder(testPrompt(1), id)
	})
}

func TestMove_AcceptsLargestWorldSize(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		move := f.newMove("wide", 0, 1, testPrompt(1))
		move.Prompt.WorldSize = wire.MaxWorld
		err := f.Move(f.t.Context(), move) // fails, because the target has no such engine
		if _, recorded := f.state.Operation("wide"); !recorded {
			f.t.Errorf("the move was not recorded: %v", err)
		}
	})
}

// withOtherModel gives servers 0 and 1 a second model, and server 2 only that model.
func withOtherModel(server int, o *simserver.Options) {
	if server == 2 {
		o.Model = "other"
	} else {
		o.ExtraModels = []string{"other"}
	}
}

func TestJob_IgnoresOtherModelWithSameTokens(t *testing.T) {
	for want, start := range map[string]func(f *jobFleet) string{
		"done, deleted 4, skipped 0":   func(f *jobFleet) string { return f.move(0, 1, testPrompt(1)) },
		"done, copied 400, saved 1.00": func(f *jobFleet) string { return f.drain(0) },
	} {
		withJobFleet(t, 3, withOtherModel, func(f *jobFleet) {
			f.store(0, 1, 1)
			f.store(2, 1, 1)
			id := start(f)
			for !f.finished(id) {
				request := f.sim.Server(1).Engine("other").Lookup(testPrompt(1))
				time.Sleep(100 * time.Millisecond)
				request.Abort()
				time.Sleep(900 * time.Millisecond)
			}
			f.wantResult(id, want)
		})
	}
}

func TestDrain_EndsWithSparseStoresAndBusyTarget(t *testing.T) {
	withJobFleet(t, 3, withOtherModel, func(f *jobFleet) {
		f.store(0, 1, 5)
		f.store(2, 50, 50)
		defer f.sim.Server(1).Engine("other").Lookup(testPrompt(50)).Abort()
		f.awaitReports()
		id := f.drain(0)
		began := time.Now()
		for n := 100; !f.finished(id); n++ {
			if time.Since(began) > 3*time.Minute {
				f.t.Fatalf("the drain is still running: %s", f.describe(id))
			}
			f.sim.Server(0).Store(testPrompt(n))
			time.Sleep(10 * time.Second)
		}
		if held := f.countHeld(1, 5, 1); held != 5 {
			f.t.Errorf("the target has %d of the 5 prompts that preceded the drain: %s", held, f.describe(id))
		}
	})
}

func TestDrain_StagesChunksThatLeaveL1DuringPass(t *testing.T) {
	withJobFleet(t, 3, withDisks, func(f *jobFleet) {
		f.store(0, 1, 20)
		id := f.start(registry.CommandDrain, 0, slowCopy())
		time.Sleep(4 * time.Second)
		for n := 17; n <= 20; n++ {
			f.sim.Server(0).Evict(testPrompt(n))
		}
		f.wantResult(id, "done, copied 8000, saved 1.00")
	})
}

func TestDrain_CountsEvictedChunksAsUnsaved(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 20)
		request := slowCopy()
		request.MinSaved = new(1.0)
		id := f.start(registry.CommandDrain, 0, request)
		time.Sleep(4 * time.Second)
		for n := 11; n <= 20; n++ {
			f.sim.Server(0).Evict(testPrompt(n))
		}
		f.await(id)
		event, _ := f.state.Operation(id)
		held := float64(f.countHeld(1, 20, 1)) / 20
		result := f.describe(id)
		if *f.Copied(f.t.Context(), &event).SavedFraction != held || !strings.Contains(result, "evicted") ||
			!strings.HasPrefix(result, "failed below_min_saved") {
			f.t.Errorf("the target has %.2f of the prompts, and the drain reports: %s", held, result)
		}
	})
}
