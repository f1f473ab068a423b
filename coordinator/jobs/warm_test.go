package jobs_test

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// storeByUse gives a server the prompts from 1 to last. Prompt 1 is the most used.
func (f *fleet) storeByUse(server, last int) {
	for n := 1; n <= last; n++ {
		f.Server(server).Store(testPrompt(n))
		for range last - n {
			f.Server(server).Serve(testPrompt(n))
		}
		f.AwaitReports()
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
		configure := func(i int, o *options) {
			if i == 1 {
				o.L1Objects, o.Watermark, o.EvictionRatio = 101, c.watermark, c.ratio
			}
		}
		withFleet(t, 2, configure, func(f *fleet) {
			f.storeByUse(0, 30)
			f.WantResult(f.start(registry.CommandWarm, 1, directory.CopySpec{MaxRequests: 1}), c.want)
			if mark := f.Directory().CopyMark("mp-1"); mark.Event != "" {
				t.Errorf("got the mark %+v after the warm-up, want none", mark)
			}
			if c.ratio > 0.2 {
				return // Half of L1 is more than the warm-up has loaded.
			}
			for n := 100; f.Server(1).Cache().Counters().Evicted == 0; n++ {
				f.onServer(1).store(onePrompt(n))
			}
			f.onServer(1).wantAll(promptRange(1, 8))
		})
	}
}

func TestWarm_WaitsForPeersOfNewServer(t *testing.T) {
	for _, noStatus := range []bool{false, true} {
		withFleet(t, 2, nil, func(f *fleet) {
			f.noStatus = noStatus
			f.storeByUse(0, 10)
			f.Server(1).Restart()
			f.WantResult(f.warm(1), "done, copied 4000")
			f.onServer(1).wantAll(promptRange(1, 10))
		})
	}
}

func TestWarm_WaitsForEngineThenGivesUp(t *testing.T) {
	withFleet(t, 3, nil, func(f *fleet) {
		f.onServer(0).store(onePrompt(1))
		f.onPrefetch = withoutEngine
		id := f.warm(1)
		f.WantRunning(id, 5*time.Minute)
		f.onPrefetch = nil
		f.WantResult(id, "done, copied 400")

		f.onPrefetch = withoutEngine
		f.WantResult(f.warm(2), "failed nothing_copied, copied 0, no_other_server 400")
	})
}

func TestWarm_OtherModelsTakeNoRoom(t *testing.T) {
	configure := func(i int, o *options) {
		if i == 0 {
			o.Engines = engines("m", "other")
		} else {
			o.L1Objects = 8
		}
	}
	withFleet(t, 2, configure, func(f *fleet) {
		other := f.Server(0).Engine("other")
		for n := 100; n < 104; n++ {
			other.Store(testPrompt(n))
			other.Serve(testPrompt(n))
		}
		f.onServer(0).store(onePrompt(1))
		if took := f.WantResult(f.warm(1), "done, copied 400"); took > time.Minute {
			t.Errorf("the warm-up took %v, want at most a minute", took)
		}
	})
}

func TestWarm_RejectedPromptsDoNotBlockOthers(t *testing.T) {
	withFleet(t, 2, nil, func(f *fleet) {
		f.storeByUse(0, 20)
		f.onPrefetch = func(_ string, prompt *plan.Prompt) error {
			if prompt.Tokens[0] <= testPrompt(3)[0] {
				return refusal("bad prompt")
			}
			return nil
		}
		id := f.start(registry.CommandWarm, 1, directory.CopySpec{MaxRequests: 1})
		f.WantResult(id, "done, copied 6800, not_loaded 1200")
	})
}

func TestWarm_FailsIfNothingCanBeLoaded(t *testing.T) {
	for want, configure := range map[string]func(i int, o *options){
		"failed nothing_copied, copied 0, no_tokens 400": func(_ int, o *options) { o.NoTokenIDs = true },
		"failed nothing_copied, copied 0, prefetch_unsupported 800": func(_ int, o *options) {
			o.Engines[0] = hybridEngine("m")
		},
		"failed unsupported, copied 0": withBufferOnly(1),
	} {
		withFleet(t, 2, configure, func(f *fleet) {
			f.onServer(0).store(onePrompt(1))
			f.WantResult(f.warm(1), want)
		})
	}
}

// Copies are loaded after the server's own chunks, so plain LRU would evict the own ones first.
func TestWarm_SecondCopiesAreEvictedBeforeLastCopies(t *testing.T) {
	withFleet(t, 2, withCapacities(10_000, 101), func(f *fleet) {
		f.storeByUse(0, 30)
		f.onServer(1).store(promptRange(51, 54))
		f.WantResult(f.warm(1), "done, copied 4800")
		for n := 100; f.Server(1).Cache().Counters().Evicted == 0; n++ {
			f.onServer(1).store(onePrompt(n))
		}
		f.onServer(1).wantAll(promptRange(51, 54))
		f.onServer(1).wantAll(promptRange(1, 4))
	})
}

func TestWarm_PrefersPromptsThatAreStillInUse(t *testing.T) {
	withFleet(t, 2, withCapacities(10_000, 7), func(f *fleet) {
		use := func(n, times int) {
			for range times {
				f.Server(0).Serve(testPrompt(n))
			}
			f.AwaitReports()
		}
		use(1, 10)
		f.Run(30 * time.Minute)
		use(2, 3)
		use(3, 1)
		f.WantResult(f.warm(1), "done, copied 400")
		f.onServer(1).wantAll(onePrompt(2))
	})
}

func TestWarm_FillsAnL1ThatIsStillGrowing(t *testing.T) {
	configure := func(i int, o *options) {
		if i == 1 {
			o.L1Objects, o.InitialL1Objects, o.L1Growth = 101, 10, 0.5
		}
	}
	withFleet(t, 2, configure, func(f *fleet) {
		f.storeByUse(0, 30)
		f.Server(1).Restart()
		id := f.warm(1)
		f.WantRunning(id, time.Minute)
		f.onServer(1).wantAll(onePrompt(1))
		if took := f.WantResult(id, "done, copied 6400"); took > 3*time.Minute {
			t.Errorf("the warm-up took another %v, want it to end soon after L1 has its full size", took)
		}
		f.onServer(1).wantAll(promptRange(1, 16))
	})
}
