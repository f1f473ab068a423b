package liveness

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// suspectProbeInterval is the pause between two rounds of probes of the suspect servers.
const suspectProbeInterval = 2 * time.Second

// probeSuspects tells the directory which suspect servers fail a probe, until ctx ends. Every replica does this,
// because every replica lists the P2P peers.
func (t *Tracker) probeSuspects(ctx context.Context) {
	for backoff.Sleep(ctx, suspectProbeInterval) {
		unresponsive := map[uint64]bool{}
		if suspects := t.suspects.Load(); suspects != nil && len(*suspects) > 0 {
			servers := slices.DeleteFunc(t.directory.State().Servers, func(s directory.Server) bool {
				return !(*suspects)[s.Lease] || s.Unverified() || s.MQPort == 0
			})
			failed, _ := t.probe(ctx, servers)
			for _, server := range failed {
				unresponsive[server.Lease] = true
			}
		}
		t.directory.SetUnresponsive(unresponsive)
	}
}
