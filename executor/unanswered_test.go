package executor

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// A request that is still in a worker's socket is not overtaken, although the worker serves the newest one first.
func TestOrder_AfterUnansweredRequest(t *testing.T) {
	for name, abandon := range map[string]func(f *fleet, pin Command){
		"timeout": func(f *fleet, pin Command) {
			f.wantFailure(pin, registry.EventTimedOut, CauseTimeout, "")
		},
		"timeout under the previous leader": func(f *fleet, pin Command) {
			f.wantFailure(pin, registry.EventTimedOut, CauseTimeout, "")
			f.stepDown()
			f.lead(2)
		},
		"interruption": func(f *fleet, pin Command) {
			f.detach(pin)
			f.settle()
			f.stepDown()
			f.lead(2)
		},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("plugin-a", cpu, key1)
			f.stall("plugin-a", false, 10*time.Second)
			pin, unpin := pinOf("plugin-a", oneChunk), pinOf("plugin-a", oneChunk)
			pin.Deadline, unpin.Kind = time.Second, registry.CommandUnpin
			abandon(f, pin)
			f.wantDone(unpin, oneChunk)
			f.settle()
			if !f.engines["plugin-a"].chunks[cpu][key1].isEvictable() {
				t.Error("got a pinned chunk, want the unpin to come last")
			}

			checks := f.healthChecks("plugin-a")
			f.wantDone(pin, oneChunk)
			f.stepDown()
			f.lead(3)
			f.wantDone(pin, oneChunk)
			if got := f.healthChecks("plugin-a") - checks; got != 0 {
				t.Errorf("got %d health checks after the worker's response, want 0", got)
			}
		})
	}
}

// A command that has left its queues can finish after the next one. Its response says nothing about that one's request.
func TestOrder_EarlierCommandFinishesAfterTimeout(t *testing.T) {
	for name, delay := range map[string]func(f *fleet){
		"it waits for the index": func(f *fleet) {
			f.locked(func() { f.engines["a"].chunks[cpu][key1].moved = true }) // The clear has no effect.
		},
		"its commit is slow": func(f *fleet) {
			var isDelayed atomic.Bool
			f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
				if fsm.Type(entry[0]) == fsm.TypeFinishEvent && isDelayed.CompareAndSwap(false, true) {
					time.Sleep(eventLag)
				}
				return true, nil
			})
		},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, key1)
			delay(f)
			clear := f.detach(clearOf("a"))
			f.settle()
			f.store("a", cpu, key1)
			f.stall("a", false, 10*time.Second)
			pin := pinOf("a", oneChunk)
			pin.Deadline = 100 * time.Millisecond
			timedOut := f.wantFailure(pin, registry.EventTimedOut, CauseTimeout, "")
			if ev, _ := f.exec.opts.Registry().Event(clear.EventID); ev.State.Final() {
				t.Fatalf("got %+v, want the clear to finish after %+v", ev, timedOut)
			}
			time.Sleep(eventLag)
			f.stepDown()
			f.lead(2)

			f.detach(clearOf("a"))
			time.Sleep(time.Minute)
			f.locked(func() {
				commands := slices.DeleteFunc(slices.Clone(f.requests), (*request).isHealthCheck)
				if len(commands) != 3 || commands[2].arrived.Before(commands[1].ended) {
					t.Errorf("got %d commands, want 3, of which the last is sent after the pin has run", len(commands))
				}
			})
		})
	}
}

// A move does not overtake a clear that is still in its destination's socket, although its health check does.
func TestMove_AfterUnansweredClear(t *testing.T) {
	withFleet(t, "the clear comes first", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.store("plugin-b", cpu, key1)
		f.timing = slowCommands{of: map[string]time.Duration{"plugin-b": 3 * time.Second}}
		f.stall("plugin-b", false, 5*time.Second)
		late := clearOf("plugin-b")
		late.Deadline = time.Second
		f.wantFailure(late, registry.EventTimedOut, CauseTimeout, "")
		f.wantDone(moveOf("plugin-a", "plugin-b", oneChunk), oneChunk)
		time.Sleep(time.Minute)
		for name, want := range map[string]int{"plugin-a": 0, "plugin-b": 1} {
			if got := len(f.engines[name].chunks[cpu]); got != want {
				t.Errorf("got %d chunks on %s, want %d", got, name, want)
			}
		}

		checks := f.healthChecks("plugin-b")
		f.wantDone(copyOf("plugin-b", "plugin-a", oneChunk), oneChunk)
		if got := f.healthChecks("plugin-b") - checks; got != 0 {
			t.Errorf("got %d health checks after the worker's responses, want 0", got)
		}
	})
}

func TestOrder_HungWorkerGetsOneCommand(t *testing.T) {
	withFleet(t, "status keeps naming it", func(t *testing.T, f *fleet) {
		f.locked(func() { f.engines["a"].pause(false) })
		f.wantFailure(clearOf("a"), registry.EventTimedOut, CauseTimeout, "")
		time.Sleep(time.Hour / 2)
		f.wantFailure(clearOf("a"), registry.EventFailed, CauseUnreachable, "nothing was sent")
		f.engines["a"].wantRequests(t, 1)
		f.wantHung("a")
	})
}

// The next command waits for the marks of the last one.
func TestOrder_NextCommandSeesTheMarks(t *testing.T) {
	withFleet(t, "a pin and a clear", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.delayEntries(fsm.TypeEventEffects, time.Second)
		f.detach(pinOf("a", oneChunk))
		f.detach(clearOf("a"))
		time.Sleep(time.Second / 2)
		f.engines["a"].wantRequests(t, 1)
		time.Sleep(time.Minute)
		f.engines["a"].wantRequests(t, 2)
	})
}

// A command goes only to the processes for which it was planned.
func TestDo_AddressesAreSwapped(t *testing.T) {
	swapAfter := func(f *fleet, d time.Duration) {
		time.AfterFunc(d, func() { f.locked(func() { swapAddresses(f.engines["a"], f.engines["c"]) }) })
	}
	withFleet(t, "during the commit", func(t *testing.T, f *fleet) {
		f.delayEntries(fsm.TypeRunEvent, time.Second)
		swapAfter(f, time.Second/2)
		if ev, _ := f.do(clearOf("a")); Cause(ev.Cause) != CauseUnsent {
			t.Errorf("got %+v, want an unsent command", ev)
		}
		f.engines["c"].wantRequests(t, 0)
	})
	withFleet(t, "between the messages of a move", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		swapAfter(f, reportDelay/2)
		f.wantFailure(moveOf("a", "b", oneChunk), registry.EventPartial, CausePartial, "restarted")
		f.engines["c"].wantRequests(t, 0)
	})
}
