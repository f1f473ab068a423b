package e2e

import (
	"fmt"
	"maps"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// TestOperations_ThroughAFollower sends every command to a follower, and looks the prompt up on all replicas.
//
//test:tier basic
func TestOperations_ThroughAFollower(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 3, ClusterOptions{Args: clusterArgs})
	leader, followers := c.Roles()
	var peers simworker.Peers
	prompt := make([]int64, 2*testChunkSize)
	for i := range prompt {
		prompt[i] = int64(i)
	}
	startWorker(t, leader, simworker.Options{Instance: "a", Peers: &peers}).Store(prompt)
	startWorker(t, followers[0], simworker.Options{Instance: "b", Peers: &peers}).Store(prompt)
	startWorker(t, followers[1], simworker.Options{Instance: "c", Peers: &peers})

	wantHolders := func(instances ...string) {
		t.Helper()
		want := map[string]int{}
		for _, instance := range instances {
			want[instance] = len(prompt)
		}
		for _, r := range c.Replicas() {
			at := newClient(t, r)
			Eventually(t, readyTimeout, "a lookup on "+r.URL(""), func() error {
				got, err := at.lookup(prompt)
				if err == nil && !maps.Equal(got, want) {
					err = fmt.Errorf("got %v, want %v", got, want)
				}
				return err
			})
		}
	}
	run := func(args ...string) {
		t.Helper()
		wantCLI(t, followers[0].URL(""), 0, []string{fmt.Sprint(len(prompt), " tokens")}, args...)
	}
	tokens := fmt.Sprint("--tokens=0..", len(prompt)-1)

	wantHolders("a", "b")
	run("move", "a", "c", tokens)
	wantHolders("b", "c")
	run("pin", "c", tokens)
	run("compress", "b", tokens)
	run("decompress", "b", tokens)
	run("clear", "b")
	wantHolders("c")
}
