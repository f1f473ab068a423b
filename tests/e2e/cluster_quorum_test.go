package e2e

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestCluster_LostQuorum loses two of three replicas for good. The third must continue to
// answer lookups and refuse changes. With a list of members written by hand it becomes the
// cluster again, with everything that was acknowledged, and empty replicas join it.
func TestCluster_LostQuorum(t *testing.T) {
	testutil.SkipUnlessLong(t)
	c := StartCluster(t, 3, ClusterOptions{Args: clusterArgs})
	last := c.Followers()[0]
	at := newClient(t, last)
	w := startWorker(t, last, simworker.Options{Instance: "kept", HeartbeatInterval: 200 * time.Millisecond})
	prompt := make([]int64, 2*testChunkSize)
	w.Store(prompt)
	found := func() error {
		hits, err := at.lookup(prompt)
		if err == nil && hits["kept"] != len(prompt) {
			err = fmt.Errorf("a lookup answers %v", hits)
		}
		return err
	}
	Eventually(t, readyTimeout, "the prompt", found)
	pin := map[string]any{"instance_id": "kept", "location": simworker.LocalCPU, "tokens": prompt, "event_id": "pin-1"}
	c.mustPost(last, http.StatusOK, "/pin", pin)
	s, err := c.Status(last)
	if err != nil {
		t.Fatal(err)
	}
	c.Converge() // what only the others have is lost with them

	for _, r := range c.replicas {
		if r != last {
			r.Kill()
		}
	}
	began := time.Now()
	pin["event_id"] = "pin-2"
	status, answer, err := at.post("/pin", pin)
	// unknown_outcome: the request went to the leader that was just killed, over a
	// connection that was not closed yet.
	refused := strings.Contains(string(answer), "no_leader") || strings.Contains(string(answer), "unknown_outcome")
	if err != nil || status != http.StatusServiceUnavailable || !refused {
		t.Errorf("a command without a quorum is answered %d %s: %v, want 503 no_leader", status, answer, err)
	}
	if took := time.Since(began); took > requestTimeout {
		t.Errorf("a command without a quorum is answered after %s", took)
	}
	if err := found(); err != nil {
		t.Errorf("without a quorum: %v", err)
	}

	// Killed and started again, it still has no leader. Its first answer includes what it knew.
	last.Kill()
	last.Relaunch()
	Eventually(t, readyTimeout, "an answer without a leader, after a restart", func() error {
		hits, err := at.lookup(prompt)
		if err == nil && hits["kept"] != len(prompt) {
			t.Fatalf("its first answer is %v: a part of its state", hits)
		}
		return err
	})
	var newcomer *simworker.Worker
	if *long { // LMCache's workers wait for 30 s and are mute for good when nothing comes
		began := time.Now()
		newcomer = startWorker(t, last,
			simworker.Options{Instance: "newcomer", HeartbeatInterval: 500 * time.Millisecond,
				ResponseTimeout: 30 * time.Second})
		t.Logf("a registration without a quorum is answered after %s", time.Since(began).Round(time.Millisecond))
		if newcomer.HeartbeatURL() == "" {
			t.Error("a registration without a quorum is not answered with a heartbeat address")
		}
	}

	if code := last.Terminate(); code != 0 {
		t.Errorf("SIGTERM ended the last replica with exit code %d", code)
	}
	peers, err := json.Marshal([]map[string]any{{"id": s.NodeID, "address": last.PeerAddr(), "non_voter": false}})
	if err == nil {
		err = os.WriteFile(filepath.Join(last.DataDir, "peers.json"), peers, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	last.Restart()
	c.AwaitMembers(1)
	Eventually(t, readyTimeout, "the prompt, after the recovery", found)
	if e, known, err := at.event("pin-1"); err != nil || !known || e.Status != "done" {
		t.Errorf("after the recovery the answered command is %+v, known %v, %v", e, known, err)
	}
	pin["event_id"] = "pin-3"
	c.mustPost(last, http.StatusOK, "/pin", pin)
	for _, r := range c.replicas {
		if r != last {
			c.Replace(r)
		}
	}
	c.AwaitMembers(3)
	c.Await()
	c.Converge()
	if newcomer != nil {
		Eventually(t, readyTimeout, "who registered without a quorum", func() error {
			views, err := at.workers()
			if _, known := views["newcomer/0"]; err == nil && !known {
				err = fmt.Errorf("the workers are %v", views)
			}
			return err
		})
	}
	if st := w.Stats(); st.Syncs > 0 || st.Heartbeats == 0 {
		t.Errorf("the worker was asked for %d full syncs with %d heartbeats, want none: it lost nothing", st.Syncs,
			st.Heartbeats)
	}
	reached := map[string]int{}
	for id, n := range countDeliveries([]*simworker.Worker{w}) {
		reached[strings.TrimPrefix(id, "Worker0")] = n
	}
	if reached["pin-1"] != 1 || reached["pin-2"] > 1 || reached["pin-3"] != 1 {
		t.Errorf("the worker got %v", reached)
	}
}

// startWorker starts a simulated worker at a replica; the test's cleanup kills it.
func startWorker(t testing.TB, at *Replica, o simworker.Options) *simworker.Worker {
	t.Helper()
	o.Pull, o.Reply, o.ChunkSize = at.PullAddr(), at.ReplyAddr(), cmp.Or(o.ChunkSize, testChunkSize)
	w, err := simworker.New(o)
	if err == nil {
		err = w.Start(t.Context())
	}
	if err != nil {
		t.Fatalf("worker %s: %v", o.Instance, err)
	}
	t.Cleanup(func() {
		if err := w.Kill(); err != nil {
			t.Error(err)
		}
	})
	return w
}
