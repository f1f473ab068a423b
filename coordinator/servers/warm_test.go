package servers

import (
	"net/http"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/registry"
)

// storeByUse gives a server the prompts from 1 to last. Prompt 1 is the most used.
func (f *jobFleet) storeByUse(server, last int) {
	for n := 1; n <= last; n++ {
		f.sim.Server(server).Store(testPrompt(n))
		for range last - n {
			f.sim.Server(server).Serve(testPrompt(n))
		}
		f.sim.Server(server).Report(f.t.Context())
	}
}

func TestWarm_MostUsedPromptsSurviveTheFirstEviction(t *testing.T) {
	for _, c := range []struct {
		watermark, ratio float64
		want             string
	}{
		{0.8, 0.2, "done, copied 6400"},
		{0.6, 0.5, "done, copied 2800"},
	} {
		configure := func(i int, o *simserver.Options) {
			if i == 1 {
				o.Capacity, o.Watermark, o.EvictionRatio = 101, c.watermark, c.ratio
			}
		}
		withJobFleet(t, 2, configure, func(f *jobFleet) {
			f.storeByUse(0, 30)
			f.wantResult(f.start(registry.CommandWarm, 1, CopyRequest{MaxRequests: 1}), c.want)
			if mark := f.dir.CopyMark("mp-1"); mark.Event != "" {
				t.Errorf("got the mark %+v after the warm-up, want none", mark)
			}
			if c.ratio > 0.2 {
				return // Half of L1 is more than the warm-up has loaded.
			}
			for n := 100; f.sim.Server(1).Stats().Evicted == 0; n++ {
				f.store(1, n, n)
			}
			f.wantHeld(1, 8, 8, 1)
		})
	}
}

func TestWarm_WaitsForPeersOfNewServer(t *testing.T) {
	for _, intercept := range []interceptor{nil, withoutStatus} {
		withJobFleet(t, 2, nil, func(f *jobFleet) {
			f.setIntercept(intercept)
			f.storeByUse(0, 10)
			f.check(f.sim.Restart(f.t.Context(), 1))
			f.wantResult(f.warm(1), "done, copied 4000")
			f.wantHeld(1, 10, 10, 1)
		})
	}
}

func TestWarm_WaitsForEngineThenGivesUp(t *testing.T) {
	withJobFleet(t, 3, nil, func(f *jobFleet) {
		f.store(0, 1, 1)
		f.setIntercept(withoutEngine)
		id := f.warm(1)
		f.wantRunning(id, 5*time.Minute)
		f.setIntercept(nil)
		f.wantResult(id, "done, copied 400")

		f.setIntercept(withoutEngine)
		f.wantResult(f.warm(2), "failed nothing_copied, copied 0, no_other_server 400")
	})
}

func TestWarm_OtherModelsTakeNoRoom(t *testing.T) {
	configure := func(i int, o *simserver.Options) {
		if i == 0 {
			o.ExtraModels = []string{"other"}
		} else {
			o.Capacity = 8
		}
	}
	withJobFleet(t, 2, configure, func(f *jobFleet) {
		other := f.sim.Server(0).Engine("other")
		for n := 100; n < 104; n++ {
			other.Store(testPrompt(n))
			other.Serve(testPrompt(n))
		}
		f.store(0, 1, 1)
		if took := f.wantResult(f.warm(1), "done, copied 400"); took > time.Minute {
			t.Errorf("the warm-up took %v, want at most a minute", took)
		}
	})
}

func TestWarm_RejectedPromptsDoNotBlockOthers(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.storeByUse(0, 20)
		f.setIntercept(func(_ string, _ *http.Request, prefetch *Prompt) (*http.Response, error) {
			if prefetch != nil && prefetch.Tokens[0] <= testPrompt(3)[0] {
				return cannedResponse(http.StatusInternalServerError, `{"detail":"bad prompt"}`), nil
			}
			return nil, nil
		})
		id := f.start(registry.CommandWarm, 1, CopyRequest{MaxRequests: 1})
		f.wantResult(id, "done, copied 6800, not_loaded 1200")
	})
}

func TestWarm_FailsIfNothingCanBeLoaded(t *testing.T) {
	for want, configure := range map[string]func(i int, o *simserver.Options){
		"failed nothing_copied, copied 0, no_tokens 400": func(_ int, o *simserver.Options) { o.NoTokenIDs = true },
		"failed nothing_copied, copied 0, prefetch_unsupported 800": func(_ int, o *simserver.Options) {
			o.HybridModels = []string{"m"}
		},
		"failed unsupported, copied 0": func(i int, o *simserver.Options) {
			o.BufferOnly, o.MemoryOnly = i == 1, i != 1
		},
	} {
		withJobFleet(t, 2, configure, func(f *jobFleet) {
			f.store(0, 1, 1)
			f.wantResult(f.warm(1), want)
		})
	}
}

func TestWarm_IsReplacedByDrain(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		f.store(0, 1, 20)
		id := f.start(registry.CommandWarm, 1, slowCopy())
		f.wantRunning(id, 3*time.Second)
		f.await(f.drain(1))
		if event, _ := f.state.Operation(id); event.Cause != "cancelled" {
			t.Errorf("got %s, want a cancelled warm-up", f.describe(id))
		}
	})
}

// Copies are loaded after the server's own chunks, so plain LRU would evict the own ones first.
func TestWarm_SecondCopiesAreEvictedBeforeLastCopies(t *testing.T) {
	withJobFleet(t, 2, withCapacities(10_000, 101), func(f *jobFleet) {
		f.storeByUse(0, 30)
		f.store(1, 51, 54)
		f.wantResult(f.warm(1), "done, copied 4800")
		for n := 100; f.sim.Server(1).Stats().Evicted == 0; n++ {
			f.store(1, n, n)
		}
		f.wantHeld(51, 54, 4, 1)
		f.wantHeld(1, 4, 4, 1)
	})
}

func TestWarm_PrefersPromptsThatAreStillInUse(t *testing.T) {
	withJobFleet(t, 2, withCapacities(10_000, 7), func(f *jobFleet) {
		use := func(n, times int) {
			for range times {
				f.sim.Server(0).Serve(testPrompt(n))
			}
			f.awaitReports()
		}
		use(1, 10)
		time.Sleep(30 * time.Minute)
		use(2, 3)
		use(3, 1)
		f.wantResult(f.warm(1), "done, copied 400")
		f.wantHeld(2, 2, 1, 1)
	})
}

func TestWarm_FillsAnL1ThatIsStillGrowing(t *testing.T) {
	configure := func(i int, o *simserver.Options) {
		if i == 1 {
			o.Capacity, o.InitialCapacity, o.Growth = 101, 10, 0.5
		}
	}
	withJobFleet(t, 2, configure, func(f *jobFleet) {
		f.storeByUse(0, 30)
		f.check(f.sim.Restart(f.t.Context(), 1))
		id := f.warm(1)
		f.wantRunning(id, time.Minute)
		f.wantHeld(1, 1, 1, 1)
		if took := f.wantResult(id, "done, copied 6400"); took > 3*time.Minute {
			t.Errorf("the warm-up took another %v, want it to end soon after L1 has its full size", took)
		}
		f.wantHeld(1, 16, 16, 1)
	})
}
