package evict

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// newcomerTime is how long a server may take to report its location, and its sidecar to report the store's ID. Until
// then, its keys may be in the pool of another store.
const newcomerTime = 30 * time.Second

// awaitsNewcomers reports whether the limit of a pool that exceeds it must wait. It waits for at most newcomerTime, so
// that a long rollout cannot fill the store.
func (p *planner) awaitsNewcomers(pool directory.Pool) bool {
	state := p.poolState(pool)
	if state.heldSince.IsZero() {
		state.heldSince = p.Now()
	}
	// A directory without a format level is not part of a replica, so nothing locates its servers.
	if p.Since(state.heldSince) >= newcomerTime || p.layout == nil && p.Directory.Level == nil {
		return false
	}

	servers := p.Directory.MountingServers(pool)
	records := make([]topology.Attachment, len(servers))
	for i, server := range servers {
		records[i] = pools.Record(p.Directory, server.ID, pool)
	}
	hasIDs := slices.ContainsFunc(records, func(a topology.Attachment) bool { return a.Store != "" })
	now, _ := p.clusterTime(p.Now())
	for i, server := range servers {
		switch a := records[i]; {
		case a.Shared && a.Registration == 0 && len(servers) > 1: // After an upgrade from 0.5.0, old servers are too.
			return true
		case now.Sub(time.UnixMicro(int64(server.At))) >= newcomerTime:
		case a.Shared && a.Registration != server.Lease:
			return true
		case hasIDs && !(a.Observed && p.Directory.Scanned(pool)):
			return true
		}
	}
	return false
}
