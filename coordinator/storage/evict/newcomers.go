package evict

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// Until kvctrl knows which store a new server uses, the index may list its keys in the pool of another store. That pool
// then seems fuller than it is, so its limit is not enforced at once. The store keeps filling meanwhile, which is why
// the wait for a store ID, which follows every start, is short.
const (
	// newcomerTime is how long a server counts as new. A limit waits that long for its location, and for the scan that
	// removes the keys of a store that it has replaced.
	newcomerTime = 30 * time.Second
	// storeIDTime is how long a limit waits for a new server's store ID. It may never come, if there is no agent.
	storeIDTime = 5 * time.Second
)

// patience returns how long a pool may exceed its limit, because one of its servers may turn out to have another store.
func (p *planner) patience(pool directory.Pool) (longest time.Duration) {
	if p.Directory.Layout() == nil && p.Directory.Level == nil {
		return 0 // The directory is not part of a replica, so nothing locates its servers.
	}
	servers := p.Directory.MountingServers(pool)
	hasIDs := pools.IsIdentified(p.Directory, pool)
	now, _ := p.ClusterTime(p.Now())
	for _, server := range servers {
		a := pools.Record(p.Directory, server.ID, pool)
		isLocated := a.Registration == server.RegistrationID
		wasNeverLocated := a.Registration == 0
		hasReportedID := isLocated && a.Observed
		isNew := now.Sub(time.UnixMicro(int64(server.At))) < newcomerTime
		mayBeReplaced := a.Store != "" && (a.ReplacedAt >= int64(server.At) || !a.Confirmed)
		switch {
		case a.Shared && wasNeverLocated && len(servers) > 1:
			return newcomerTime // After an upgrade from 0.5.0, this applies to servers of any age.
		case !isNew:
			// The server has had time to report its store.
		case a.Shared && !isLocated:
			return newcomerTime
		case mayBeReplaced && !p.Directory.Scanned(pool):
			return newcomerTime // The pool may still list the keys of the server's previous store.
		case hasIDs && !hasReportedID:
			longest = storeIDTime
		}
	}
	return longest
}
