package e2e

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// Commands succeed through every replica, whether the leader is older or newer than its followers. A slow one takes
// longer than the leader holds its request.
func TestUpgrade_CommandsInAMixedCluster(t *testing.T) {
	testutil.SkipUnlessLong(t)
	patient := []string{"--raft-multiplier", "5"}
	c := StartCluster(t, 3, ClusterOptions{Args: patient, Binary: Released(t, previousRelease)})
	replicas := c.LeaderLast()
	upgraded, old := replicas[0], replicas[2]
	upgraded.Terminate()
	upgraded.Use(Binary(t))
	upgraded.Restart(c.o.Args...)
	c.Await()

	long := promptOfLength(16 << 10)
	for instance, delay := range map[string]time.Duration{"fast": 0, "slow": 500 * time.Millisecond} {
		w := engine(t, old, simworker.Options{Instance: instance})
		w.Store(long)
		w.Script("PinWorkerMsg", simworker.Scripted{Delay: delay})
	}
	for i, leader := range []*Replica{old, upgraded} {
		status, err := c.Status(leader)
		if err != nil {
			t.Fatal(err)
		}
		c.mustPost(leader, http.StatusOK, "/admin/transfer", map[string]any{"node_id": status.NodeID})
		c.Await()
		var clients sync.WaitGroup
		for j, r := range replicas {
			for _, instance := range []string{"fast", "slow"} {
				clients.Go(func() { c.wantPinAndReplay(r, instance, fmt.Sprint(instance, i, j), long) })
			}
		}
		clients.Wait()
	}
	c.Converge()
}

// wantPinAndReplay sends a pin twice with one ID. Both must succeed, and only the second must be marked as a replay.
func (c *Cluster) wantPinAndReplay(r *Replica, instance, id string, tokens []int64) {
	pin := map[string]any{"instance_id": instance, "location": simworker.LocalCPU, "tokens": tokens, "event_id": id}
	count := fmt.Sprintf(`"num_tokens":%d`, len(tokens))
	for _, wantReplay := range []bool{false, true} {
		status, body, err := c.Post(r, "/pin", pin)
		text := string(body)
		if status != http.StatusOK || !strings.Contains(text, count) || !strings.Contains(text, `"warnings"`) ||
			strings.Contains(text, `"replayed":true`) != wantReplay {
			c.t.Errorf("%s: got %d %s (%v), want 200 with %s, warnings and replayed %t",
				id, status, body, err, count, wantReplay)
		}
	}
}
