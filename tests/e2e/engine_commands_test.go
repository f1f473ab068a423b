package e2e

import (
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/registry"
)

// A compression that a crash interrupts still protects its chunks, and its warning reaches every client.
func TestCommands_CompressAcrossFailover(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	c.awaitLevel(registry.NewestLevel)
	leader, followers := c.Roles()
	addr, peers := followers[0].URL(""), new(simworker.Peers)
	source := engine(t, followers[0], simworker.Options{Instance: "a", Peers: peers})
	engine(t, followers[0], simworker.Options{Instance: "b", Peers: peers})
	source.Store(prompt(0))
	source.Store(prompt(1000))
	newClient(t, leader).found(t, prompt(1000), "a")

	source.Script("CompressWorkerMsg", simworker.Scripted{Silent: true})
	compress := []string{"compress", "a", "--tokens", "0..255", "--event-id", "c1"}
	wantCLI(t, addr, 0, []string{"warning", "decompress"}, append(compress, "--wait=false")...)
	awaitCommands(t, source, 1)
	leader.Kill()
	c.Await()

	wantCLI(t, addr, 1, []string{"interrupted", "not run again", "decompress"}, compress...)
	wantCLI(t, addr, 0, []string{"warning", "decompress"}, "events", "c1")
	wantCLI(t, addr, 1, []string{"compressed prompts"}, "status", "--strict")
	wantCLI(t, addr, 1, []string{"409 compressed"}, "move", "a", "b", "--tokens", "0..255")
	wantCLI(t, addr, 0, []string{"moved 256", "never evicts"}, "move", "a", "b", "--tokens", "1000..1255")

	wantCLI(t, addr, 0, []string{"cleared"}, "clear", "a")
	source.Store(prompt(0))
	newClient(t, c.Leader()).found(t, prompt(0), "a")
	wantCLI(t, addr, 0, []string{"moved 256"}, "move", "a", "b", "--tokens", "0..255")
}

// A transfer and the leader's leave let a running command finish. Its result is then replayed, and marked as such.
func TestCommands_PlannedChangeOfLeader(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{})
	w := engine(t, c.Leader(), simworker.Options{Instance: "a"})
	w.Store(prompt(0))
	w.Script("PinWorkerMsg", simworker.Scripted{Delay: time.Second})
	for i, change := range []string{"transfer", "leave"} {
		leader, followers := c.Roles()
		pin := []string{"pin", "a", "--tokens", "0..255", "--event-id", change}
		addr := followers[0].URL("")
		code, _, stderr := runCLI(t, addr, append(pin, "--wait=false")...)
		if code != 0 || strings.Contains(stderr, "not run again") {
			t.Fatalf("first pin: got exit code %d and %q, want a new operation", code, stderr)
		}
		awaitCommands(t, w, i+1)
		subject := followers[1]
		if change == "leave" {
			subject = leader
		}
		status, err := c.Status(subject)
		if err != nil {
			t.Fatal(err)
		}
		c.mustPost(followers[0], http.StatusOK, "/admin/"+change, map[string]string{"node_id": status.NodeID})
		wantCLI(t, addr, 0, []string{"pinned 256", "not run again"}, pin...)
	}
}

// A single replica has no successor, but lets a short command finish too, even if no client waits for it. This one
// needs cache events after the signal.
func TestCommands_RestartOfSingleReplica(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{})
	addr, peers := r.URL(""), new(simworker.Peers)
	source := engine(t, r, simworker.Options{Instance: "a", Peers: peers, Plugin: pluginwire.Current})
	engine(t, r, simworker.Options{Instance: "b", Peers: peers, Plugin: pluginwire.Current})
	source.Store(prompt(0))
	c := newClient(t, r)
	c.found(t, prompt(0), "a")

	source.Script("MoveWorkerMsg", simworker.Scripted{Delay: 100 * time.Millisecond})
	began := time.Now()
	status, answer, err := c.post("/move?wait=false", map[string]any{"event_id": "m1", "tokens": prompt(0),
		"old_position": []string{"a", simworker.LocalCPU}, "new_position": []string{"b", simworker.LocalCPU}})
	if err != nil || status != http.StatusAccepted {
		t.Fatalf("move: got %d %s %v, want 202", status, answer, err)
	}
	if code := r.Terminate(); code != 0 {
		t.Errorf("got the exit code %d, want 0", code)
	}
	took := time.Since(began)
	r.Restart()
	_, stdout, stderr := runCLI(t, addr, "events", "m1")
	wasShort := took < time.Second // It may not be on a busy machine.
	if wasShort && !strings.Contains(stdout, "done") {
		t.Errorf("got %q and %q after a shutdown of %s, want a move that is done", stdout, stderr, took)
	}
}

func awaitCommands(t *testing.T, w *simworker.Worker, n int) {
	t.Helper()
	Eventually(t, readyTimeout, "the worker receives the command", func() error {
		if len(w.Received()) < n {
			return errors.New("not yet")
		}
		return nil
	})
}
