package executor

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// Detached commands hold no connection, so only the executor bounds them.
func TestHungEngine_LeavesRoomForOthers(t *testing.T) {
	for name, tt := range map[string]struct{ tokens, wantOpen int }{
		"commands": {tokens: 8, wantOpen: 819},      // An engine's share is 40% of the 2,048 open commands,
		"tokens":   {tokens: 1 << 20, wantOpen: 25}, // and 64% of their 40 Mi tokens.
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
				f.startEngine("hung", noReply)
				f.startEngine("healthy", replyTokens(8))
				pin := pinOf("hung", tt.tokens)
				for range tt.wantOpen {
					f.detach(pin)
				}
				began := time.Now()
				if _, err := f.do(pin); !errors.Is(err, lifecycle.ErrBusy) || !strings.Contains(err.Error(), `"hung"`) {
					t.Errorf("got %v, want ErrBusy with the engine's name", err)
				}
				f.wantDone(pinOf("healthy", tt.tokens), 8)
				if took := time.Since(began); took > 0 {
					t.Errorf("the commands took %v, want no wait", took)
				}
			})
		})
	}
}

// However many moves wait for hung destinations, they hold up their source for one check.
func TestHungDestinations_DelayTheSourceOnce(t *testing.T) {
	for name, frozen := range map[string]bool{"frozen processes": true, "hung engines": false} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, key1)
			hung := []string{"b", "c", "plugin-b"}
			for _, name := range hung {
				f.locked(func() { f.engines[name].pause(frozen) })
			}
			wantDelay := func(want time.Duration) {
				t.Helper()
				var moves []Command
				for i := range 20 {
					moves = append(moves, f.detach(moveOf("a", hung[i%len(hung)], oneChunk)))
				}
				began := time.Now()
				f.wantDone(pinOf("a", oneChunk), oneChunk)
				if took := time.Since(began); took > want+probeTick {
					t.Errorf("a pin on the source took %v, want %v", took, want)
				}
				for _, move := range moves {
					f.wantFailure(move, registry.EventFailed, CauseUnreachable, move.Dest.Instance)
				}
			}
			wantDelay(DefaultDeadline / 2)
			wantDelay(shortCheck)
			f.wantHung(hung...)

			f.locked(f.engines["b"].resume)
			f.wantDone(moveOf("a", "b", oneChunk), oneChunk)
			f.wantHung("c", "plugin-b")
		})
	}
}

// The silence of a suspect began with its last message, so a move to it does not use up the deadlines of the others.
func TestSuspectDestination_GetsShortCheck(t *testing.T) {
	for name, tt := range map[string]struct{ frozen, busy bool }{
		"frozen": {frozen: true}, "hung": {}, "hung with a command": {busy: true},
	} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("plugin-a", cpu, key1)
			f.locked(func() { f.engines["b"].pause(tt.frozen) })
			f.missHeartbeats("b")
			if tt.busy {
				f.detach(pinOf("b", oneChunk))
				f.settle()
			}
			began := time.Now()
			f.wantFailure(copyOf("plugin-a", "b", oneChunk), registry.EventFailed, CauseUnreachable, "silent for 2m")
			wantElapsed(t, began, shortCheck)
		})
	}
	withFleet(t, "it responds to a move that has waited for its turn", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.missHeartbeats("b")
		f.timing = slowCommands{of: map[string]time.Duration{"a": 3 * time.Second}}
		f.detach(pinOf("a", oneChunk))
		time.AfterFunc(3*time.Second-shortCheck/4, func() { f.stall("b", true, shortCheck/2) })
		f.wantDone(copyOf("a", "b", oneChunk), oneChunk)
	})
}

// missHeartbeats lets two minutes pass after an engine's last heartbeat, which makes it suspect.
func (f *fleet) missHeartbeats(name string) {
	last := registry.LastSeen{WorkerRef: workerRef(name, 0), Any: clockMicros(), Heartbeat: clockMicros()}
	time.Sleep(2 * time.Minute)
	report := registry.LivenessReport{At: clockMicros(), LastSeen: []registry.LastSeen{last}}
	f.log.Commit(f.t, fsm.EncodeLivenessReport(report))
}

// A closed port is no timeout, even if the command has waited before it was refused.
func TestClosedPort_IsNoTimeout(t *testing.T) {
	withFleet(t, "of a destination", func(t *testing.T, f *fleet) {
		f.store("a", cpu, key1)
		f.locked(f.engines["b"].crash)
		f.timing = slowCommands{of: map[string]time.Duration{"a": 3 * timeouts.MinWait}}
		f.detach(pinOf("a", oneChunk))
		f.wantFailure(copyOf("a", "b", oneChunk), registry.EventFailed, CauseUnreachable, "refused")
		f.wantHung()
	})
	withFleet(t, "of the command's own engine", func(t *testing.T, f *fleet) {
		f.locked(f.engines["a"].crash)
		f.delayEntries(fsm.TypeRunEvent, 3*timeouts.MinWait)
		f.wantFailure(pinOf("a", oneChunk), registry.EventFailed, CauseUnreachable, "refused")
		f.wantHung()
	})
}

// Moves that fail after a short check keep their destination in the status, and stay quick however long it hangs.
func TestHungDestination_StaysKnown(t *testing.T) {
	for name, dropsPackets := range map[string]bool{"a hung engine": false, "a host that drops packets": true} {
		withFleet(t, name, func(t *testing.T, f *fleet) {
			f.store("a", cpu, key1)
			f.locked(func() { f.engines["b"].pause(dropsPackets) })
			if dropsPackets {
				f.exec.opts.PeerResponds = func(ctx context.Context, _, _ string) error {
					backoff.Sleep(ctx, 127*time.Second) // as long as Linux tries to connect
					return syscall.ETIMEDOUT
				}
			}
			f.wantFailure(moveOf("a", "b", oneChunk), registry.EventFailed, CauseUnreachable, "silent")
			for range 15 {
				time.Sleep(time.Minute)
				began := time.Now()
				f.wantFailure(moveOf("a", "b", oneChunk), registry.EventFailed, CauseUnreachable, "silent")
				if took := time.Since(began); took > shortCheck+probeTick {
					t.Errorf("a later move took %v, want %v", took, shortCheck)
				}
				f.wantHung("b")
			}
		})
	}
}

// An unmodified engine that has run out of memory passes its health check, but ends no transfer.
func TestStuckDestination_FailsTheWaitingMoves(t *testing.T) {
	withFleet(t, "five moves", func(t *testing.T, f *fleet) {
		f.store("plugin-a", cpu, key1)
		f.engines["b"].stuck = true
		var last Command
		for range 5 {
			last = f.detach(moveOf("plugin-a", "b", oneChunk))
		}
		f.wantFailure(last, registry.EventFailed, CauseUnreachable, "earlier move")
		f.engines["plugin-a"].wantRequests(t, 1)
		f.wantHung("b")
	})
}

// wantHung checks which engines status would name.
func (f *fleet) wantHung(want ...string) {
	f.t.Helper()
	if got := slices.Sorted(maps.Keys(timeouts.FindEngines(f.log.Registry(), time.Now()))); !slices.Equal(got, want) {
		f.t.Errorf("got timeouts of %q, want %q", got, want)
	}
}
