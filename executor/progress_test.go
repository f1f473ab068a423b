package executor

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// slowCommands gives the time that each engine needs for a command.
type slowCommands struct {
	fixedTiming
	of map[string]time.Duration
}

func (s slowCommands) execution(r *rank, m lmcache.Message) time.Duration {
	if _, isCheck := m.(*lmcache.HealthWorkerMsg); isCheck {
		return 0
	}
	return s.of[r.engine.name]
}

// stall stops an engine for the given time.
func (f *fleet) stall(name string, frozen bool, d time.Duration) {
	f.locked(func() { f.engines[name].pause(frozen) })
	time.AfterFunc(d, func() { f.locked(f.engines[name].resume) })
}

// delayEntries makes the commits of one type of entry slow.
func (f *fixture) delayEntries(typ fsm.Type, d time.Duration) {
	f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
		if fsm.Type(entry[0]) == typ {
			time.Sleep(d)
		}
		return true, nil
	})
}

func (f *fleet) healthChecks(name string) (n int) {
	f.locked(func() {
		for _, req := range f.requests {
			if req.isHealthCheck() && req.rank.engine.name == name {
				n++
			}
		}
	})
	return n
}

func wantElapsed(t *testing.T, began time.Time, want time.Duration) {
	t.Helper()
	if took := time.Since(began); took < want || took > want+time.Second {
		t.Errorf("got %v, want %v or a little more", took, want)
	}
}

// No command fails because one of its engines stalls for less than half of the deadline.
func TestProgress_Stalls(t *testing.T) {
	for _, stalled := range []string{"a", "b"} {
		for _, frozen := range []bool{false, true} {
			withFleet(t, fmt.Sprintf("%s, frozen %t", stalled, frozen), func(t *testing.T, f *fleet) {
				f.store("a", cpu, key1)
				f.stall(stalled, frozen, DefaultDeadline/2-time.Second)
				commands := []Command{f.detach(copyOf("a", "b", oneChunk)), f.detach(moveOf("a", "b", oneChunk))}
				for _, c := range commands {
					f.wantDone(c, oneChunk)
				}
				f.wantHung()
			})
		}
	}
	withFleet(t, "between the transfer and its cache events", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.timing = slowCommands{of: map[string]time.Duration{"b": arrivalTimeout + 5*time.Second}}
		f.detach(pinOf("b", oneChunk))
		f.settle()
		if ev := f.wantDone(moveOf("plugin-a", "b", oneChunk), oneChunk); ev.Remaining != 0 {
			t.Errorf("got %d chunks left on the source, want 0", ev.Remaining)
		}
	})
	withFleet(t, "for longer than a source waits", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.timing = slowCommands{of: map[string]time.Duration{"plugin-a": time.Second}}
		first := f.detach(copyOf("plugin-a", "b", oneChunk))
		f.settle()
		second := f.detach(copyOf("plugin-a", "b", oneChunk))
		f.stall("b", false, pluginTransferTimeout+2*time.Second)
		f.wantFailure(first, registry.EventFailed, CauseWorkerError, "does not respond")
		f.wantDone(second, oneChunk)
		f.wantHung()
	})
}

// A destination that executes a command cannot respond to a health check, but it can receive a transfer.
func TestProgress_BusyDestination(t *testing.T) {
	occupy := func(f *fleet, c Command, d time.Duration) {
		f.store("plugin-a", cpu, key1)
		f.timing = slowCommands{of: map[string]time.Duration{"plugin-b": d}}
		f.detach(c)
		f.settle()
	}
	withFleet(t, "copies do not wait for it", func(t *testing.T, f *fleet) {
		occupy(f, pinOf("plugin-b", oneChunk), 30*time.Second)
		began, move := time.Now(), f.detach(copyOf("plugin-a", "plugin-b", oneChunk))
		f.wantDone(pinOf("plugin-a", oneChunk), oneChunk)
		wantElapsed(t, began, 0)
		if ev := f.wantDone(move, oneChunk); ev.Confirmed != registry.MoveAwaited || len(ev.Warnings) > 0 {
			t.Errorf("got %+v, want a move that awaits its confirmation, without warnings", ev)
		}
	})
	withFleet(t, "except for a short clear", func(t *testing.T, f *fleet) {
		occupy(f, clearOf("plugin-b"), 2*reportDelay+shortCheck/2)
		f.wantDone(copyOf("plugin-a", "plugin-b", oneChunk), oneChunk)
		f.settle()
		if got := len(f.engines["plugin-b"].chunks[cpu]); got != 1 {
			t.Errorf("got %d chunks on the destination, want 1", got)
		}
	})
	withFleet(t, "if it hangs, only one move is sent", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.locked(func() { f.engines["plugin-b"].pause(false) })
		f.detach(pinOf("plugin-b", oneChunk))
		f.settle()
		began := time.Now()
		for range 5 {
			f.detach(copyOf("plugin-a", "plugin-b", oneChunk))
		}
		f.wantDone(pinOf("plugin-a", oneChunk), oneChunk)
		wantElapsed(t, began, DefaultDeadline/2)
		f.engines["plugin-a"].wantRequests(t, 2) // the first copy, and the pin
	})
}

// An unmodified source would wait forever for a new peer that hangs, so it needs a response even from a busy one.
func TestUnmodifiedSource_WaitsForBusyDestination(t *testing.T) {
	occupy := func(f *fleet, d time.Duration) (began time.Time) {
		f.store("a", cpu, key1)
		f.timing = slowCommands{of: map[string]time.Duration{"plugin-b": d}}
		f.detach(pinOf("plugin-b", oneChunk))
		return time.Now()
	}
	withFleet(t, "until its command ends", func(t *testing.T, f *fleet) {
		began := occupy(f, DefaultDeadline/2-time.Second)
		f.settle()
		f.wantDone(copyOf("a", "plugin-b", oneChunk), oneChunk)
		wantElapsed(t, began, DefaultDeadline/2-time.Second)
	})
	withFleet(t, "for at most half of the deadline", func(t *testing.T, f *fleet) {
		began := occupy(f, DefaultDeadline-time.Second)
		f.settle()
		f.wantFailure(copyOf("a", "plugin-b", oneChunk), registry.EventFailed, CauseUnreachable, "its running command")
		wantElapsed(t, began, DefaultDeadline/2)
		time.Sleep(DefaultDeadline)
		f.wantHung()
	})
	withFleet(t, "and survives if it hangs", func(t *testing.T, f *fleet) {
		f.locked(func() { f.engines["plugin-b"].pause(false) })
		occupy(f, 0)
		f.settle()
		f.wantFailure(copyOf("a", "plugin-b", oneChunk), registry.EventFailed, CauseUnreachable, "silent")
		f.locked(f.engines["plugin-b"].restart)
		f.wantDone(copyOf("a", "plugin-b", oneChunk), oneChunk)
	})
}

// The silence of a destination ends with its recovery, even if no move is waiting then.
func TestProgress_SilenceStartsAnew(t *testing.T) {
	withFleet(t, "a stall after a hang", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.stall("b", false, 30*time.Second)
		f.wantFailure(copyOf("a", "b", oneChunk), registry.EventFailed, CauseUnreachable, "silent for 20s")
		time.Sleep(time.Minute)
		f.stall("b", false, 10*time.Second)
		f.wantDone(copyOf("a", "b", oneChunk), oneChunk)
	})
}

func TestProbe_PauseIsNoSilence(t *testing.T) {
	p := &probe{done: make(chan struct{}), silence: time.Second, ticked: time.Now().Add(-time.Minute)}
	if got, want := p.age(), time.Second+maxProbeTick; got != want {
		t.Errorf("got a silence of %v after a pause, want %v", got, want)
	}
}

// A probe whose response is lost does not make a healthy engine look hung.
func TestProbe_IsRepeated(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		var checks atomic.Int64
		f.startEngine("a", replyTokens(oneChunk))
		f.startEngine("b", func(m lmcache.Message) []byte {
			n := checks.Add(1)
			if n == 1 {
				return nil
			}
			return replyTokens(0)(m)
		})
		began := time.Now()
		f.wantDone(copyOf("a", "b", oneChunk), oneChunk)
		if took := time.Since(began); took > retryInterval+eventLag+time.Second {
			t.Errorf("the copy took %v, want little more than %v", took, retryInterval)
		}
	})
}

func TestProbe_IsSharedByWaitingMoves(t *testing.T) {
	withFleet(t, "300 copies", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.locked(func() { f.engines["a"].pause(false) })
		f.detach(pinOf("a", oneChunk))
		for range 300 {
			f.detach(copyOf("a", "b", oneChunk))
			time.Sleep(time.Millisecond)
		}
		time.Sleep(10 * probeInterval)
		if got := f.healthChecks("b"); got < 5 || got > 11 {
			t.Errorf("got %d health checks in ten intervals, want at most one in each", got)
		}
	})
}

func TestProgress_SlowCommits(t *testing.T) {
	withFleet(t, "within the deadline", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.delayEntries(fsm.TypeRunEvent, 3*time.Second)
		f.timing = slowCommands{of: map[string]time.Duration{"a": 4 * time.Second}}
		for _, c := range []Command{pinOf("a", oneChunk), copyOf("a", "b", oneChunk)} {
			began := time.Now()
			c.Deadline = 5 * time.Second // The workers have all of it.
			f.wantDone(c, oneChunk)
			wantElapsed(t, began, 7*time.Second) // 3 s for the commit, and 4 s for the worker
		}
	})
	withFleet(t, "beyond it", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.delayEntries(fsm.TypeRunEvent, 7*time.Second)
		for _, c := range []Command{clearOf("a"), compressOf("a", oneChunk), moveOf("a", "b", oneChunk)} {
			c.Deadline = 5 * time.Second
			ev, _ := f.do(c)
			isRunning := func(w registry.WorkerOutcome) bool { return !w.State.Final() }
			if Cause(ev.Cause) != CauseUnsent || len(ev.Warnings) > 0 || slices.ContainsFunc(ev.Workers, isRunning) {
				t.Errorf("got %+v, want an unsent command without warnings", ev)
			}
		}
		f.engines["a"].wantRequests(t, 0)
		for _, name := range []string{"a", "b"} {
			if f.log.Registry().HasMarks(workerRef(name, 0), registry.MarkCompressed, registry.MarkMoved) {
				t.Errorf("got marks on %s, want none", name)
			}
		}
		f.wantHung()
	})
}

// The registry counts a reload when its marks are committed, and must not count it again when they are reverted.
func TestMove_UnsentReloadCountsOnce(t *testing.T) {
	withFleet(t, "two of three chunks are loaded", func(t *testing.T, f *fleet) {
		f.store("a", disk, key1, key2, key3)
		first := copyFromDisk("a", "b", twoChunks)
		second := copyFromDisk("a", "c", threeChunks)
		second.Deadline = time.Second
		f.wantDone(first, twoChunks)
		f.delayEntries(fsm.TypeRunEvent, 3*time.Second)
		if ev, _ := f.do(second); Cause(ev.Cause) != CauseUnsent {
			t.Errorf("got %+v, want an unsent command", ev)
		}
		// The two chunks of the first copy count as one page each, and their two reloads as half a page each.
		if got := f.log.Registry().MayBeLostToMoves(f.engines["a"].stream(cpu)); got != 3 {
			t.Errorf("got %d chunks that may be lost, want 3", got)
		}
	})
}
