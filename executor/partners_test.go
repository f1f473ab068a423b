package executor

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// An engine waits without limit for the first answer of a peer. So a move whose destination
// is gone never reaches its source.
func TestMove_DestinationGone(t *testing.T) {
	for _, tt := range []struct {
		name string
		url  func(t *testing.T) string // of the second rank of the destination
		sent bool
	}{
		{"it answers", peerPort, true},
		{"with a scheme", func(t *testing.T) string { return "tcp://" + peerPort(t) }, true},
		{"by name", func(t *testing.T) string {
			return strings.Replace(peerPort(t), "127.0.0.1", "localhost", 1)
		}, true},
		{"refuses", func(t *testing.T) string { return fmt.Sprintf("127.0.0.1:%d", freePort(t)) }, false},
		{"no address", func(*testing.T) string { return "peer" }, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w := newWorld(t, Options{})
			source := w.fleet("a", say(8), say(8))
			url := tt.url(t)
			w.register("b", 0, 1, peerPort(t))
			w.register("b", 1, 1, url)
			ev, err := w.exec.Do(within(t, wait), moveOf("a", "b", 8))
			if tt.sent {
				if err != nil {
					t.Fatal(err)
				}
				return
			}
			var failed *CommandError
			if !errors.As(err, &failed) || failed.Cause != CauseUnreachable || ev.State != registry.EventFailed {
				t.Fatalf("%+v, %v", ev, err)
			}
			if !strings.Contains(ev.Detail, `worker "b"/1 is unreachable on its P2P port `+url) ||
				strings.Contains(ev.Detail, `"b"/0`) {
				t.Errorf("%q does not name the worker that is gone", ev.Detail)
			}
			for rank, x := range source {
				if got := x.got(); len(got) != 0 {
					t.Errorf("rank %d of the source got %v", rank, got)
				}
			}
		})
	}
}

// The port decides, not what the registry thinks of the destination.
func TestMove_ToASuspect(t *testing.T) {
	w := newWorld(t, Options{})
	w.fleet("a", say(8))
	w.fleet("b", say(8))
	b := registry.WorkerRef{Instance: "b"}
	w.log.Commit(t,
		fsm.EncodeLivenessReport(registry.LivenessReport{At: 2,
			Heard: []registry.Heard{{WorkerRef: b, Any: 2, Heartbeat: 2}}}))
	w.log.Commit(t, fsm.EncodeLivenessReport(registry.LivenessReport{At: 3_600_000_000}))
	if info, _ := w.log.Registry().Worker(b); info.Liveness != registry.Suspect {
		t.Fatalf("the destination is %v", info.Liveness)
	}
	if ev, err := w.exec.Do(within(t, wait), moveOf("a", "b", 8)); err != nil || ev.NumTokens != 8 {
		t.Errorf("%+v, %v", ev, err)
	}
}

// An engine that moves chunks between its own locations has no partner to wait for.
func TestMove_WithinAnInstance(t *testing.T) {
	w := newWorld(t, Options{})
	x := startWorker(t, 0, say(8))
	w.register("a", 0, x.port, fmt.Sprintf("127.0.0.1:%d", freePort(t)))
	c := moveOf("a", "a", 8)
	c.Source.Location = "LocalDiskBackend"
	if ev, err := w.exec.Do(within(t, wait), c); err != nil || ev.NumTokens != 8 {
		t.Errorf("%+v, %v", ev, err)
	}
}
