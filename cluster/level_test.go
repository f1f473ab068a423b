package cluster

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/registry"
)

// The format level rises when every member accepts it, and not before: neither while one
// holds it down or says nothing, as an older build does, nor while one cannot be reached.
func TestSim_FormatLevel(t *testing.T) {
	simulated(t, func(t *testing.T) {
		var held atomic.Bool
		held.Store(true)
		c := startSim(t, simOptions{seed: 4, delay: time.Millisecond, tune: func(o *Options) {
			if o.NodeID == "n3" && held.Load() {
				o.FormatLevel = registry.Level1
			}
		}})
		levels := func(want int) error {
			for _, l := range c.up() {
				if got := l.Status().FormatLevel; got != want {
					return fmt.Errorf("%s is at level %d, want %d", l.NodeID(), got, want)
				}
			}
			return nil
		}
		stays := func(what string) {
			t.Helper()
			c.mustLead()
			c.wait(5 * time.Second)
			if err := levels(registry.Level1); err != nil {
				t.Fatalf("%s: %v", what, err)
			}
		}
		stays("n3 holds it down")
		for _, node := range c.mustLead().Status().Nodes {
			want := registry.NewestLevel
			if node.NodeID == "n3" {
				want = registry.Level1
			}
			if node.FormatLevel != want || node.Version != "1.2-test" {
				t.Errorf("%+v, want level %d of version 1.2-test", node, want)
			}
		}

		held.Store(false)
		n3 := c.all()[2]
		n3.crash()
		stays("n3 is down")
		n3.start()
		await(t, "raised", func() error { return levels(registry.NewestLevel) })
		c.wait(2 * diskCheckInterval)
		for _, r := range c.all() {
			if got := r.disk.file(disk.VersionFile); got != strconv.Itoa(disk.NewestVersion) {
				t.Errorf("the data directory of %s has format %q, so that an older build takes it for its own",
					r.id, got)
			}
		}

		// The first release's answer does not say what it can read.
		older := barePort(t, "older", "", c.net.Host("older"), "older:9400", func(p *peer.Port) {
			p.Handle("/cluster/found/look", 0, func(context.Context, Identity, []byte) ([]byte, error) {
				return []byte(`{"node_id":"older","peer_addr":"older:9400"}`), nil
			})
		})
		_, err := c.mustLead().Join(t.Context(), JoinRequest{NodeID: "older", PeerAddr: "older:9400"})
		if !errors.Is(err, ErrConflict) ||
			!strings.Contains(err.Error(), "start it with the release that this cluster runs") {
			t.Errorf("an older build that wants to join: %v", err)
		}
		older.Close()
	})
}
