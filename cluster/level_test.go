package cluster

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/registry"
)

// TestSim_FormatLevel tests that the format level rises only when every member is reachable and accepts it. Afterwards,
// an older release cannot join.
func TestSim_FormatLevel(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var capN3 atomic.Bool
		capN3.Store(true)
		c := startSim(t, simOptions{seed: 4, latency: time.Millisecond, tune: func(o *Options) {
			if o.NodeID == "n3" && capN3.Load() {
				o.FormatLevel = registry.Level1
			}
		}})
		checkLevel := func(want int) error {
			for _, node := range c.nodes() {
				if got := node.Status().FormatLevel; got != want {
					return fmt.Errorf("%s: got level %d, want %d", node.NodeID(), got, want)
				}
			}
			return nil
		}
		wantLevel1 := func(what string) {
			t.Helper()
			c.waitLeader()
			time.Sleep(5 * time.Second)
			if err := checkLevel(registry.Level1); err != nil {
				t.Fatalf("%s: %v", what, err)
			}
		}
		must(t, c.waitLeader().Transfer(t.Context(), "n1")) // As the leader, n3 would not even try to raise the level.
		wantLevel1("n3 accepts only level 1")
		for _, node := range c.waitLeader().Status().Nodes {
			want := registry.NewestLevel
			if node.NodeID == "n3" {
				want = registry.Level1
			}
			if node.FormatLevel != want || node.Version != "1.2-test" {
				t.Errorf("got %+v, want level %d and version 1.2-test", node, want)
			}
		}

		capN3.Store(false)
		n3 := c.replicas()[2]
		n3.crash()
		wantLevel1("n3 is down")
		n3.start()
		waitFor(t, "raised", func() error { return checkLevel(registry.NewestLevel) })
		time.Sleep(2 * diskCheckInterval)
		for _, r := range c.replicas() {
			wantEqual(t, "directory format of "+r.id, r.disk.file(disk.VersionFile), strconv.Itoa(disk.NewestVersion))
		}

		// The first release reports no format level.
		older := startPeerPort(t, "older", "", c.net.Host("older"), "older:9400", func(p *peer.Port) {
			p.Handle("/cluster/found/look", 0, func(context.Context, Identity, []byte) ([]byte, error) {
				return []byte(`{"node_id":"older","peer_addr":"older:9400"}`), nil
			})
		})
		_, err := c.waitLeader().Join(t.Context(), JoinRequest{NodeID: "older", PeerAddr: "older:9400"})
		wantError(t, "Join of an older release", err, ErrConflict, "start it with the release that this cluster runs")
		older.Close()
	})
}
