package evict

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/pools"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// Some keys of a pool may not be in its store, and must not cause the eviction of others:
//   - A sidecar has found them in a directory that may be another volume. They are neither counted nor evicted.
//   - Their server is provisional, so it may use another store with the same location. The limit applies to each such
//     server separately.

// maxDoubt is how long either doubt can hold up an eviction. A sidecar tries again at least every five minutes, so it
// has probably failed by then, or the disk is too full for the writes that would confirm it.
const maxDoubt = 10 * time.Minute

// newcomerTime is how long after its start a server is treated as provisional, so that its sidecar can report.
const newcomerTime = 30 * time.Second

// isUnproven reports whether a writer stands for the files that a sidecar has found in an unconfirmed directory.
func (p *planner) isUnproven(w topology.Writer) bool {
	if w.Incarnation != 0 {
		return false
	}
	a, _ := p.layout.Find(w.Adapter())
	since, known := p.unprovenSince[a.Adapter]
	if a.Unproven && !known {
		since, p.unprovenSince[a.Adapter] = p.Now(), p.Now()
	}
	return a.Unproven && p.Since(since) < maxDoubt
}

// forgetProven ends the doubts about the directories that have been confirmed.
func (p *planner) forgetProven() {
	maps.DeleteFunc(p.unprovenSince, func(adapter topology.Adapter, _ time.Time) bool {
		a, _ := p.layout.Find(adapter)
		return !a.Unproven
	})
}

// unprovenByTenant returns the unproven keys that would otherwise count toward each quota.
func (p *planner) unprovenByTenant() map[goalPool]amount {
	byTenant := map[goalPool]amount{}
	p.Directory.Chunks().EachUsage(func(u topology.Usage) {
		if u.Backend != "" && p.isUnproven(u.Writer) && !p.unserved.models[u.Model] {
			id := goalPool{goal: goalID{reason: overQuota, salt: u.Salt}, Pool: pools.OfWriter(u.Writer)}
			byTenant[id] = amount{copies: byTenant[id].copies + u.Keys, bytes: byTenant[id].bytes + u.Bytes}
		}
	})
	return byTenant
}

func writerOf(h *chunks.Holder) topology.Writer {
	return topology.Writer{Server: h.Instance, Incarnation: h.Incarnation, Backend: h.Backend, Shared: h.Shared}
}

// group is the part of a pool that is known to be in one store.
type group struct {
	// server is the provisional server that forms the group, or "" for all that are not in apart.
	server string
	apart  map[string]bool
	bytes  int64
	// excluded is the number of the pool's writers that are not in the group.
	excluded int
}

// includes reports whether the keys of a server belong to the group. A nil group is the whole pool.
func (g *group) includes(server string) bool {
	return g == nil || server == g.server || g.server == "" && !g.apart[server]
}

// writersByPool returns the size of each writer's placements, by pool.
func (p *planner) writersByPool() map[directory.Pool]map[topology.Writer]int64 {
	byPool := map[directory.Pool]map[topology.Writer]int64{}
	for w, bytes := range p.Directory.Chunks().BytesByWriter() {
		pool := pools.OfWriter(w)
		if byPool[pool] == nil {
			byPool[pool] = map[topology.Writer]int64{}
		}
		byPool[pool][w] = bytes
	}
	return byPool
}

// isNewcomer reports whether a server has just started, and its store has yet to be located, or to be compared with
// that of the pool's confirmed servers.
func (p *planner) isNewcomer(a topology.Attachment, hasConfirmed bool) bool {
	server, registered := p.Directory.Server(a.Server)
	now, known := p.clusterTime(p.Now())
	return registered && known && now.Sub(time.UnixMicro(int64(server.At))) < newcomerTime && p.layout != nil &&
		(a.Registration != server.Lease || hasConfirmed && !a.Confirmed)
}

// awaitsLocation reports whether a server without a record in the layout can be expected to get one. After an upgrade
// from 0.5.0, that is true of all running servers, and their pool may still stand for several stores. A directory
// without a format level is not part of a replica, so nothing locates its servers.
func (p *planner) awaitsLocation(server string) bool {
	return (p.layout != nil || p.Directory.Level != nil) && p.Directory.IsActive(server)
}

// largestGroup returns the largest group of a pool that is above its limit.
func (p *planner) largestGroup(state *poolState, writers map[topology.Writer]int64) *group {
	bytesOf, doubtedSince := map[string]int64{}, map[string]time.Time{}
	largest := &group{apart: map[string]bool{}}
	hasConfirmed := false
	for w := range writers {
		a, _ := p.layout.Find(w.Adapter())
		hasConfirmed = hasConfirmed || a.Confirmed
	}
	for w, bytes := range writers {
		server := ""
		a, recorded := p.layout.Find(w.Adapter())
		if w.Shared && p.isNewcomer(a, hasConfirmed) {
			server, largest.apart[w.Server] = w.Server, true
		} else if a.Provisional || w.Shared && !recorded && p.awaitsLocation(w.Server) {
			since, known := state.doubtedSince[w.Server]
			if !known {
				since = p.Now()
			}
			if doubtedSince[w.Server] = since; p.Since(since) < newcomerTime || recorded && p.Since(since) < maxDoubt {
				server, largest.apart[w.Server] = w.Server, true
			}
		}
		if !p.isUnproven(w) {
			bytesOf[server] += bytes
		}
	}
	state.doubtedSince = doubtedSince
	for _, server := range slices.Sorted(maps.Keys(bytesOf)) {
		if bytesOf[server] > largest.bytes {
			largest.server, largest.bytes = server, bytesOf[server]
		}
	}
	for w := range writers {
		if !largest.includes(w.Server) || p.isUnproven(w) {
			largest.excluded++
		}
	}
	return largest
}
