package executor

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// serveFor makes an engine store a new chunk at each interval, in the background.
func (f *fleet) serveFor(name string, duration, interval time.Duration) {
	e := f.engines[name]
	f.running.Go(func() {
		for elapsed := time.Duration(0); elapsed <= duration; elapsed += interval {
			f.locked(func() { e.serve([]registry.Key{firstTrafficKey + registry.Key(elapsed)}) })
			if !backoff.Sleep(e.alive, interval) {
				return
			}
		}
	})
}

// keepServing returns once an engine has served for long enough to count as serving, which it continues to do.
func (f *fleet) keepServing(name string) {
	f.serveFor(name, time.Hour, 200*time.Millisecond)
	time.Sleep(servingTime + time.Second)
}

func (f *fleet) wantRejectedAsServing(c Command) {
	f.t.Helper()
	ev, err := f.do(c)
	refusal, ok := errors.AsType[*PlanError](err)
	if !ok || refusal.Code != "engine_serving" || ev.Cause != refusal.Code {
		f.t.Errorf("got %+v, %v, want a refusal with engine_serving", ev, err)
	}
}

// wantSentWithin checks that a command succeeds, and that its engine gets it in time.
func (f *fleet) wantSentWithin(c Command, limit time.Duration) {
	f.t.Helper()
	began := time.Now()
	if _, err := f.do(c); err != nil {
		f.t.Fatalf("%s: %v", c.Kind, err)
	}
	for _, req := range f.requests {
		if !req.isHealthCheck() && !req.asked.Before(began) {
			if waited := req.asked.Sub(began); waited > limit {
				f.t.Errorf("%s: got a delay of %s, want at most %s", c.Kind, waited, limit)
			}
			return
		}
	}
	f.t.Errorf("%s: got no request, want one", c.Kind)
}

func TestServing_SparesRequests(t *testing.T) {
	withFleet(t, "clear and compress are refused", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.keepServing("a")
		f.wantRejectedAsServing(clearOf("a"))
		f.wantRejectedAsServing(compressOf("a", twoChunks))
		f.engines["a"].wantCommands(t)
	})
	withFleet(t, "a move becomes a copy", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.keepServing("a")
		ev := f.wantDone(moveOf("a", "b", twoChunks), twoChunks)
		wantWarnings(t, ev, `"a" keeps the prompt, because it is serving`)
		var held int
		f.locked(func() { held = len(f.engines["a"].prefix(cpu, []registry.Key{key1, key2})) })
		if held != 2 || ev.Remaining != 2 {
			t.Errorf("got %d chunks on the source and %d reported, want 2", held, ev.Remaining)
		}
	})
	withFleet(t, "so does that of a prompt that is not indexed", func(t *testing.T, f *fleet) {
		f.engines["a"].chunks[cpu][key1] = &chunk{}
		f.keepServing("a")
		wantWarnings(t, f.wantDone(moveOf("a", "b", oneChunk), oneChunk), "keeps the prompt, because it is serving")
		if f.engines["a"].chunks[cpu][key1] == nil {
			t.Error("the source has deleted the prompt")
		}
	})
	withFleet(t, "rare stores", func(t *testing.T, f *fleet) {
		f.serveFor("a", time.Hour, 3*time.Second)
		time.Sleep(servingTime + watchTime)
		for range 10 {
			f.wantRejectedAsServing(clearOf("a"))
			time.Sleep(700 * time.Millisecond)
		}
	})
	withFleet(t, "no time to watch", func(t *testing.T, f *fleet) {
		f.keepServing("a")
		c := clearOf("a")
		c.Deadline = lastRequestLag / 2
		f.wantRejectedAsServing(c)
	})
	withFleet(t, "a new leader knows", func(t *testing.T, f *fleet) {
		f.keepServing("a")
		f.stepDown()
		f.lead(2)
		f.wantRejectedAsServing(clearOf("a"))
	})
	withFleet(t, "queued commands watch together", func(t *testing.T, f *fleet) {
		f.keepServing("a")
		began := time.Now()
		var last Command
		for range 20 {
			last = f.detach(clearOf("a"))
		}
		f.wantRejectedAsServing(last)
		if took := time.Since(began); took > 2*lastRequestLag {
			t.Errorf("got all refusals after %s, want them after one watch", took)
		}
	})
}

// A script alternates requests and commands, so its engine stores chunks all the time, but never during a command.
func TestServing_SequentialScriptWaitsRarely(t *testing.T) {
	for name, command := range map[string]Command{
		"clear": clearOf("a"), "compress": compressOf("a", twoChunks), "move": moveOf("a", "plugin-b", twoChunks),
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			const rounds, request = 100, 600 * time.Millisecond
			f.keepServingFor("a", time.Minute) // A result from the engine's time in the router must not last.
			began, copies := time.Now(), 0
			var waited time.Duration
			for i := range rounds {
				time.Sleep(request)
				f.locked(func() { f.engines["a"].serve([]registry.Key{key1, key2, otherKey1 + 9 + registry.Key(i)}) })
				accepted, earlier := time.Now(), len(f.requests)
				ev, err := f.do(command)
				if err != nil {
					t.Fatalf("round %d: %v", i, err)
				}
				waited += f.requests[earlier].asked.Sub(accepted)
				if strings.Contains(strings.Join(ev.Warnings, ""), reasonServing) {
					copies++
				}
				if command.Kind == registry.CommandCompress {
					f.wantDone(decompressOf("a", twoChunks), twoChunks)
				}
			}
			if took := time.Since(began); waited > took*2/5 || copies > int(servingTime/request) {
				t.Errorf("got waits for %s of %s and %d copies, want a third, and copies only at first",
					waited, took, copies)
			}
			f.wantSentWithin(clearOf("a"), watchTime) // The next requests store their chunks again.
			f.keepServing("a")
			f.wantRejectedAsServing(clearOf("a"))
		})
	}
}

// keepServingFor returns when an engine has served for the given time, and a watch has just noticed that.
func (f *fleet) keepServingFor(name string, duration time.Duration) {
	f.serveFor(name, duration, 200*time.Millisecond)
	time.Sleep(duration - 2*lastRequestLag)
	f.wantRejectedAsServing(clearOf(name))
	time.Sleep(lastRequestLag)
}

func TestServing_WatchHoldsUpNoOtherCommand(t *testing.T) {
	pinWithin := func(f *fleet, deadline, limit time.Duration) {
		f.t.Helper()
		pin, began := pinOf("a", twoChunks), time.Now()
		pin.Deadline = deadline
		if _, err := f.do(pin); err != nil || time.Since(began) > limit {
			f.t.Errorf("the pin ended with %v after %s, want success within %s", err, time.Since(began), limit)
		}
	}
	for name, command := range map[string]Command{"clear": clearOf("a"), "move": moveOf("a", "plugin-b", twoChunks)} {
		withFleet(t, name+" and a short timeout", func(_ *testing.T, f *fleet) {
			f.store("a", cpu, key1, key2)
			f.serveFor("a", time.Hour, 3*time.Second)
			time.Sleep(servingTime + watchTime)
			for range 20 {
				f.detach(command)
				pinWithin(f, time.Second, 500*time.Millisecond)
				time.Sleep(4 * time.Second)
			}
		})
		withFleet(t, name+" on an engine that is known to serve", func(_ *testing.T, f *fleet) {
			f.store("a", cpu, key1, key2)
			f.keepServing("a")
			f.wantRejectedAsServing(clearOf("a"))
			for range 20 {
				f.detach(command)
				pinWithin(f, DefaultDeadline, 500*time.Millisecond)
				time.Sleep(4 * time.Second)
			}
		})
	}
	withFleet(t, "a move relies on the last watch", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.keepServingFor("a", time.Minute)
		f.wantSentWithin(moveOf("a", "plugin-b", twoChunks), 0)
	})
	withFleet(t, "a clear does not, because the engine may have left its router", func(_ *testing.T, f *fleet) {
		f.keepServingFor("a", time.Minute)
		f.wantSentWithin(clearOf("a"), watchTime)
	})
}

func TestServing_AllowsOtherCommands(t *testing.T) {
	harmful := func(engine string) []Command {
		return []Command{compressOf(engine, twoChunks), decompressOf(engine, twoChunks),
			moveOf(engine, "plugin-b", twoChunks), clearOf(engine)}
	}
	wantNoDelay := func(f *fleet, commands ...Command) {
		f.t.Helper()
		for _, c := range commands {
			f.wantSentWithin(c, 0)
			f.settle()
		}
	}
	withFleet(t, "after a few requests", func(_ *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.serveFor("a", 8*time.Second, time.Second)
		time.Sleep(8 * time.Second)
		wantNoDelay(f, harmful("a")...)
	})
	withFleet(t, "idle after many requests", func(_ *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.serveFor("a", time.Minute, time.Second)
		time.Sleep(time.Minute + reportDelay + watchTime)
		wantNoDelay(f, harmful("a")...)
	})
	withFleet(t, "before the last request is reported", func(_ *testing.T, f *fleet) {
		f.serveFor("a", time.Minute, time.Second)
		time.Sleep(time.Minute + time.Millisecond)
		f.wantSentWithin(clearOf("a"), watchTime)
	})
	withFleet(t, "the stores of commands do not count", func(_ *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		for range 20 {
			wantNoDelay(f, compressOf("a", twoChunks), decompressOf("a", twoChunks))
		}
		for range 10 {
			wantNoDelay(f, moveOf("a", "b", twoChunks), moveOf("b", "a", twoChunks))
		}
	})
	withFleet(t, "harmless commands", func(_ *testing.T, f *fleet) {
		f.store("a", cpu, key1, key2)
		f.store("b", cpu, otherKey1, otherKey2)
		f.keepServing("a")
		wantNoDelay(f, pinOf("a", twoChunks), copyOf("a", "c", twoChunks), withOtherPrompt(moveOf("b", "a", twoChunks)))
	})
	withFleet(t, "with the plugin", func(_ *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1, key2)
		f.keepServing("plugin-a")
		wantNoDelay(f, harmful("plugin-a")...)
	})
	withFleet(t, "with UnsafeCommands", func(_ *testing.T, f *fleet) {
		f.exec.opts.UnsafeCommands = true
		f.store("a", cpu, key1, key2)
		f.keepServing("a")
		wantNoDelay(f, harmful("a")...)
	})
	withFleet(t, "a watch keeps the order", func(t *testing.T, f *fleet) {
		f.serveFor("a", time.Minute, time.Second)
		time.Sleep(time.Minute + time.Second)
		f.detach(clearOf("a"))
		f.wantDone(pinOf("a", twoChunks), 0)
		f.engines["a"].wantCommands(t, "ClearWorkerMsg", "PinWorkerMsg")
	})
}
