package executor

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// pauseTimeout is how long a leader that shuts down waits for its commands.
const pauseTimeout = 3 * time.Second

// startEngineTaking starts an engine that takes the given time for each command.
func (f *fixture) startEngineTaking(instance string, d time.Duration) *worker {
	return f.startEngine(instance, func(m lmcache.Message) []byte {
		select {
		case <-time.After(d):
		case <-f.t.Context().Done():
		}
		return replyTokens(4)(m)
	})[0]
}

// pause begins to prepare a change of leader. await returns how long that has taken.
func (f *fixture) pause() (await func() (took time.Duration, resume func())) {
	var pausing sync.WaitGroup
	var took time.Duration
	var resume func()
	pausing.Go(func() {
		began := time.Now()
		resume = cluster.PauseTasks(f.t.Context(), f.exec.LeaderTasks(), pauseTimeout)
		took = time.Since(began)
	})
	time.Sleep(time.Millisecond)
	return func() (time.Duration, func()) {
		pausing.Wait()
		return took, resume
	}
}

func (f *fixture) wantDoneWithin(c Command, limit time.Duration) {
	f.t.Helper()
	began := time.Now()
	if _, err := f.do(c); err != nil || time.Since(began) > limit {
		f.t.Errorf("%s ended with %v after %s, want success within %s", c.Kind, err, time.Since(began), limit)
	}
}

func TestPause_FinishesOpenCommandsAndHoldsNewOnes(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		w := f.startEngineTaking("a", time.Second)
		f.detach(pinOf("a", 4))
		_, resume := f.pause()()
		wantNoOpenOperations(t, f.log.Registry())

		held := f.start(pinOf("a", 4))
		time.Sleep(time.Second)
		w.wantRequests(t, 1)
		resume()
		wantError(t, <-held, nil)
	})
}

func TestPause_SlowEngineDelaysNoOther(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		const quick = 50 * time.Millisecond
		slow := f.startEngineTaking("slow", 20*time.Second)
		f.startEngineTaking("a", quick)
		f.wantDoneWithin(clearOf("a"), 2*quick) // It shows how long a clear takes.
		f.detach(pinOf("slow", 4))
		f.detach(pinOf("a", 4))
		await := f.pause()
		held := f.start(pinOf("slow", 4))
		for end := time.Now().Add(pauseTimeout - 10*quick); time.Now().Before(end); {
			f.wantDoneWithin(pinOf("a", 4), 3*quick)
			f.wantDoneWithin(clearOf("a"), 2*quick)
		}
		took, resume := await()
		if open := f.exec.commands.InFlight(); open != 1 || took > pauseTimeout+briefHold {
			t.Errorf("got %d open commands after %s, want only the slow one after the timeout", open, took)
		}
		f.stepDown()
		resume()
		wantError(t, <-held, lifecycle.ErrNotLeading)
		slow.wantRequests(t, 1)
	})
}

// A command that might not finish in time waits for the next leader, instead of being interrupted.
func TestPause_HoldsCommandsThatMayBeSlow(t *testing.T) {
	for name, isKnown := range map[string]bool{"known to be slow": true, "unknown": false} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
				f.startEngineTaking("slow", 20*time.Second)
				f.startEngineTaking("a", 2500*time.Millisecond)
				if isKnown {
					f.wantDoneWithin(clearOf("a"), pauseTimeout)
				}
				f.detach(pinOf("slow", 4))
				await := f.pause()
				time.Sleep(time.Second)
				held := f.start(clearOf("a"))
				_, resume := await()
				f.stepDown()
				resume()
				wantError(t, <-held, lifecycle.ErrNotLeading)
			})
		})
	}
}

// Commands that all outlast a hold, as with slow disks, must neither be interrupted nor use up the timeout.
func TestPause_EndsAmidSlowStreams(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		var clients sync.WaitGroup
		for i, name := range []string{"a", "b", "c"} {
			f.startEngineTaking(name, time.Duration(230+70*i)*time.Millisecond)
			clients.Go(func() {
				var err error
				for err == nil {
					_, err = f.do(pinOf(name, 4))
				}
				wantError(t, err, lifecycle.ErrNotLeading)
			})
		}
		time.Sleep(time.Second)
		took, resume := f.pause()()
		wantNoOpenOperations(t, f.log.Registry())
		if took > pauseTimeout/2 {
			t.Errorf("the pause took %s, want at most %s", took, pauseTimeout/2)
		}
		f.stepDown()
		resume()
		clients.Wait()
	})
}

// handOver ends the term after a pause, and returns how long that pause has taken.
func (f *fixture) handOver() time.Duration {
	took, resume := f.pause()()
	f.stepDown()
	resume()
	return took
}

// runScripts starts clients that each send the commands from next, one at a time, until the term ends. None may be
// interrupted. await returns the longest time that a successful one took.
func (f *fixture) runScripts(clients int, next func(n int) Command) (await func() time.Duration) {
	var scripts sync.WaitGroup
	var sent atomic.Int64
	longest := make([]time.Duration, clients)
	for i := range clients {
		scripts.Go(func() {
			time.Sleep(time.Duration(i) * 113 * time.Millisecond)
			for {
				began := time.Now()
				if _, err := f.do(next(int(sent.Add(1)))); err != nil {
					wantError(f.t, err, lifecycle.ErrNotLeading)
					return
				}
				longest[i] = max(longest[i], time.Since(began))
			}
		})
	}
	return func() time.Duration {
		scripts.Wait()
		return slices.Max(longest)
	}
}

// startFleetTaking starts engines that take the given time for each command, and returns a function that names them in
// turn.
func (f *fixture) startFleetTaking(engines int, d time.Duration) (name func(n int) string) {
	name = func(n int) string { return fmt.Sprint("engine-", n%engines) }
	for i := range engines {
		f.startEngineTaking(name(i), d)
	}
	return name
}

func TestPause_InterruptsNoShortCommand(t *testing.T) {
	for _, pace := range []time.Duration{150 * time.Millisecond, 400 * time.Millisecond, time.Second} {
		for _, shape := range []struct {
			name             string
			engines, clients int
			inRow            int // commands for one engine
			deadline         time.Duration
		}{
			{name: "the same engines", engines: 4, clients: 4, inRow: 1},
			{name: "ever new engines", engines: 150, clients: 4, inRow: 1},
			{name: "several commands for each engine", engines: 60, clients: 6, inRow: 3},
			{name: "short deadlines", engines: 150, clients: 4, inRow: 1, deadline: 1500 * time.Millisecond},
		} {
			for _, hasSlowEngine := range []bool{false, true} {
				name := fmt.Sprintf("%s, %s, beside a slow one: %t", pace, shape.name, hasSlowEngine)
				t.Run(name, func(t *testing.T) {
					inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
						engine := f.startFleetTaking(shape.engines, pace)
						if hasSlowEngine {
							f.startEngineTaking("slow", 20*time.Second)
							f.detach(pinOf("slow", 4))
						}
						await := f.runScripts(shape.clients, func(n int) Command {
							c := pinOf(engine(n/shape.inRow), 4)
							c.Deadline = shape.deadline
							return c
						})
						time.Sleep(time.Second)
						limit := 3*time.Duration(shape.inRow)*pace + briefHold
						if hasSlowEngine {
							limit = pauseTimeout + 2*longestHold
						}
						if took := f.handOver(); took > limit {
							t.Errorf("the pause took %s, want at most %s", took, limit)
						}
						await()
					})
				})
			}
		}
	}
}

// Whenever its commands arrive, and however long they take, one engine holds up the others only briefly.
func TestPause_NewSlowCommandsDelayNoOther(t *testing.T) {
	const quick = 20 * time.Millisecond
	for _, slow := range []time.Duration{300 * time.Millisecond, 900 * time.Millisecond, 20 * time.Second} {
		for _, arrival := range []time.Duration{0, 1500 * time.Millisecond, pauseTimeout - quick} {
			t.Run(fmt.Sprintf("%s from %s", slow, arrival), func(t *testing.T) {
				inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
					engine := f.startFleetTaking(20, quick)
					f.startEngineTaking("slow", slow)
					f.startEngineTaking("awaited", arrival+5*time.Millisecond)
					f.detach(pinOf("awaited", 4))
					await := f.runScripts(1, func(n int) Command { return pinOf(engine(n), 4) })
					var slowScript sync.WaitGroup
					slowScript.Go(func() {
						time.Sleep(arrival + 2*time.Millisecond)
						for err := error(nil); err == nil; {
							_, err = f.do(pinOf("slow", 4))
						}
					})
					_, resume := f.pause()()
					f.wantRecentSuccess(briefHold + quick)
					f.stepDown()
					resume()
					if longest := await(); longest > briefHold+quick {
						t.Errorf("a command for another engine took %s, want at most %s", longest, briefHold+quick)
					}
					slowScript.Wait()
				})
			})
		}
	}
}

// wantRecentSuccess checks that the engines of startFleetTaking have not been held up for longer than the limit.
func (f *fixture) wantRecentSuccess(limit time.Duration) {
	f.t.Helper()
	for ev := range f.log.Registry().FinishedSince(registry.Micros(time.Now().Add(-limit).UnixMicro())) {
		if strings.HasPrefix(ev.Source.Instance, "engine-") {
			return
		}
	}
	f.t.Errorf("no command has succeeded in the last %s", limit)
}

// Beyond the commands that can be held, those for a hung engine are accepted. Nothing may wait for them.
func TestPause_FloodForHungEngineDelaysNoOther(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		f.startEngineTaking("hung", 20*time.Second)
		f.detach(pinOf("hung", 4))
		await := f.pause()
		var flood sync.WaitGroup
		flood.Go(func() {
			for range 600 {
				flood.Go(func() { _, _ = f.do(pinOf("hung", 4)) })
				time.Sleep(10 * time.Millisecond)
			}
		})
		took, resume := await()
		if took > pauseTimeout+briefHold {
			t.Errorf("the pause took %s, want at most %s", took, pauseTimeout+briefHold)
		}
		f.stepDown()
		resume()
		flood.Wait()
	})
}
