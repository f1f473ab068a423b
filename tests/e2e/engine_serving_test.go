package e2e

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

func TestEngines_ServingEngineKeepsItsChunks(t *testing.T) {
	t.Parallel()
	c := StartCluster(t, 1, ClusterOptions{})
	r, addr, peers := c.replicas[0], c.urls(), new(simworker.Peers)
	busy := engine(t, r, simworker.Options{Instance: "busy", Peers: peers})
	engine(t, r, simworker.Options{Instance: "other", Peers: peers})

	ctx, stopTraffic := context.WithCancel(t.Context())
	var traffic sync.WaitGroup
	defer traffic.Wait()
	defer stopTraffic()
	traffic.Go(func() {
		for n := int64(1); tick(ctx, 100*time.Millisecond); n++ {
			busy.Store(prompt(1000 * n))
		}
	})

	// A compression of a prompt that is not cached changes nothing until it is refused.
	Eventually(t, readyTimeout, "the engine counts as serving", func() error {
		time.Sleep(time.Second) // Each attempt starts a process.
		_, _, stderr := runCLI(t, addr, "compress", "busy", "--tokens", "0..255")
		if !strings.Contains(stderr, "409 engine_serving") {
			return fmt.Errorf("got %q", stderr)
		}
		return nil
	})
	busy.Store(prompt(0))
	newClient(t, r).found(t, prompt(0), "busy")
	wantCLI(t, addr, 1, []string{"409 engine_serving"}, "clear", "busy")
	wantCLI(t, addr, 0, []string{"copied 256", "because it is serving"}, "move", "busy", "other", "--tokens", "0..255")
	newClient(t, r).found(t, prompt(0), "busy", "other")

	stopTraffic()
	traffic.Wait()
	c.Converge()
	wantCLI(t, addr, 0, []string{"cleared"}, "clear", "busy")
}
