package executor

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// A move is sent only if every destination rank responds on its P2P port. Otherwise, LMCache's source would hang.
func TestMove_ProbesTheDestination(t *testing.T) {
	for _, tt := range []struct {
		name string
		url  func(t *testing.T) string // of the second rank of the destination
		sent bool
	}{
		{"reachable", peerPort, true},
		{"with a scheme", func(t *testing.T) string { return "tcp://" + peerPort(t) }, true},
		{"by name", func(t *testing.T) string {
			return strings.Replace(peerPort(t), "127.0.0.1", "localhost", 1)
		}, true},
		{"connection refused", func(t *testing.T) string { return fmt.Sprintf("127.0.0.1:%d", freePort(t)) }, false},
		{"invalid address", func(*testing.T) string { return "peer" }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture(t, Options{})
			source := f.startEngine("a", replyTokens(8), replyTokens(8))
			url := tt.url(t)
			f.register("b", 0, 1, peerPort(t))
			f.register("b", 1, 1, url)
			if tt.sent {
				f.wantDone(moveOf("a", "b", 8), 8)
				return
			}
			ev := f.wantFailure(moveOf("a", "b", 8), registry.EventFailed, CauseUnreachable,
				`worker "b"/1 is unreachable on its P2P port `+url)
			if strings.Contains(ev.Detail, `"b"/0`) {
				t.Errorf("got detail %q, want no mention of the reachable rank", ev.Detail)
			}
			for _, w := range source {
				w.wantRequests(t, 0)
			}
		})
	}
}

// A greeting from before a slow commit does not show that the destination is still alive.
func TestMove_GreetsAgainAfterSlowCommit(t *testing.T) {
	duringCommit := func(f *fleet, fault func()) {
		f.store("a", cpu, 4)
		f.delayEntries(fsm.TypeRunEvent, 2*time.Second)
		time.AfterFunc(time.Second, fault)
	}
	withFleet(t, "the destination dies", func(t *testing.T, f *fleet) {
		duringCommit(f, func() { f.locked(f.engines["b"].crash) })
		ev := f.wantFailure(moveOf("a", "b", 4), registry.EventFailed, CauseUnreachable, "on its P2P port")
		f.engines["a"].wantRequests(t, 0)
		if len(ev.Warnings) > 0 || f.log.Registry().HasMarks(workerRef("a", 0), registry.MarkMoved) {
			t.Errorf("got marks or the warnings %q, want neither", ev.Warnings)
		}
		f.wantHung()
	})
	withFleet(t, "the destination stalls", func(t *testing.T, f *fleet) {
		duringCommit(f, func() { f.stall("b", true, 10*time.Second) })
		f.wantDone(moveOf("a", "b", 4), 4)
	})
}

// A suspect engine can be the destination of a move if it passes the probe.
func TestMove_ToASuspect(t *testing.T) {
	f := newFixture(t, Options{})
	f.startEngine("a", replyTokens(8))
	f.startEngine("b", replyTokens(8))
	b := registry.WorkerRef{Instance: "b"}
	f.log.Commit(t,
		fsm.EncodeLivenessReport(registry.LivenessReport{At: 2,
			LastSeen: []registry.LastSeen{{WorkerRef: b, Any: 2, Heartbeat: 2}}}))
	f.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: 3_600_000_000}))
	if info, _ := f.log.Registry().Worker(b); info.Liveness != registry.Suspect {
		t.Fatalf("got liveness %v, want suspect", info.Liveness)
	}
	f.wantDone(moveOf("a", "b", 8), 8)
}

// LMCache would send a move between two locations of one engine to its own P2P port.
func TestMove_WithinAnInstance(t *testing.T) {
	f := newFixture(t, Options{})
	w := startWorker(t, 0, replyTokens(8))
	f.register("a", 0, w.port, fmt.Sprintf("127.0.0.1:%d", freePort(t)))
	c := moveOf("a", "a", 8)
	c.Source.Location = "LocalDiskBackend"
	if _, err := f.do(c); !isA[*PlanError](err) {
		t.Errorf("got %v, want a refusal", err)
	}
	w.wantRequests(t, 0)
}
