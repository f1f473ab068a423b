package servers

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file selects and probes the servers that a drain works with.

const (
	// maxPeers limits the servers that a drain copies to and whose L1 it relies on. Each status lists all
	// P2P peers, so probing a whole fleet would be quadratic.
	maxPeers = 128
	// maxConcurrentProbes limits the status requests that a drain has in flight.
	maxConcurrentProbes = 32
)

// peer is what a drain knows about another server in the current pass.
type peer struct {
	// standing is the directory's assessment of whether copies on the server can be trusted, adjusted by assessPeer.
	standing directory.Standing
	// status is the server's response to GET /status in the current pass.
	status serverStatus
	// keySurplus is by how much the server's own key count exceeded the directory's when the server was last idle.
	keySurplus int64
	// unreportedChanges counts how often keySurplus has changed. Each change means lost or late events.
	unreportedChanges int64
}

// selectPeers returns the other registered, verified servers, sorted by ID. These are the drain's possible targets.
// If there are more than maxPeers, it keeps those that hold the most bytes of the drained server's chunks. Among
// equals, it prefers servers that are not draining and not known to lack an engine.
func (d *drainRun) selectPeers() []directory.Server {
	servers := slices.DeleteFunc(d.directory.State().Servers, func(s directory.Server) bool {
		return s.ID == d.job.Server.ID || s.Unverified()
	})
	if len(servers) > maxPeers {
		sharedBytes := d.sharedBytes()
		unsuitable := map[string]bool{}
		for engine := range d.noEngineUntil {
			unsuitable[engine.server] = true
		}
		for _, id := range d.directory.MarkedServers() {
			unsuitable[id] = unsuitable[id] || d.directory.Draining(id)
		}
		seed := xxh3.HashString(d.job.Server.ID)
		slices.SortFunc(servers, func(a, b directory.Server) int {
			return cmp.Or(
				cmp.Compare(sharedBytes[b.ID], sharedBytes[a.ID]),
				compareBools(unsuitable[a.ID], unsuitable[b.ID]),
				cmp.Compare(xxh3.HashStringSeed(a.ID, seed), xxh3.HashStringSeed(b.ID, seed)),
			)
		})
		servers = servers[:maxPeers]
	}
	slices.SortFunc(servers, func(a, b directory.Server) int { return cmp.Compare(a.ID, b.ID) })
	return servers
}

// sharedBytes returns, by server ID, the size of the drained server's chunks that other servers hold.
func (d *drainRun) sharedBytes() map[string]int64 {
	shared := map[string]int64{}
	if d.pass == 0 {
		table := d.directory.Chunks()
		found, _ := table.Candidates(d.job.Server.ID, chunks.WithoutDurableCopy, d.scope(), maxCandidates)
		for _, candidate := range found {
			shared[candidate.Holder] += candidate.Bytes()
		}
	}
	for _, w := range d.wanted {
		if w.copy != nil {
			shared[w.copy.server] += w.Bytes()
		}
	}
	return shared
}

// fetchStatuses sends GET /status to each server, at most maxConcurrentProbes at a time, and returns the statuses by
// server ID. A server that does not respond gets a status with reachable set to false.
func (deps *jobDeps) fetchStatuses(ctx context.Context, servers []directory.Server) map[string]serverStatus {
	var mu sync.Mutex
	statuses := make(map[string]serverStatus, len(servers))
	var probes errgroup.Group
	probes.SetLimit(maxConcurrentProbes)
	for _, server := range servers {
		probes.Go(func() error {
			status := deps.client.status(ctx, server)
			mu.Lock()
			defer mu.Unlock()
			statuses[server.ID] = status
			return nil
		})
	}
	_ = probes.Wait() // The probes return no errors.
	return statuses
}

// l1Totals is a number of L1 keys and their total size in bytes.
type l1Totals struct{ keys, bytes int64 }

// indexedL1 returns, by server ID, the number and total size of the keys that the directory lists in the server's
// own L1.
func (deps *jobDeps) indexedL1() map[string]l1Totals {
	totals := map[string]l1Totals{}
	for _, usage := range deps.directory.Chunks().Usage() {
		if usage.Tier == chunks.L1 && !usage.Shared {
			sum := totals[usage.Instance]
			totals[usage.Instance] = l1Totals{keys: sum.keys + usage.Keys, bytes: sum.bytes + usage.Bytes}
		}
	}
	return totals
}

// assessPeer returns the state of a peer for the current pass. It downgrades the directory's assessment to
// CopySuspect if the peer is unreachable, and to CopyUnproven if the idle peer's own key count differs from the
// directory's. before is the peer's standing when status was requested. indexed is the directory's total for the
// peer's L1, read at least directory.ReportLag later.
func (d *drainRun) assessPeer(id string, before directory.Standing, status serverStatus, indexed l1Totals) peer {
	var p peer
	if previous := d.peers[id]; previous != nil {
		p = *previous
	}
	p.standing = d.directory.Standing(id)
	p.status = status

	// A lost report leaves no gap until the server reports again. Until then, only the counts show it. A
	// surplus is no better than a deficit, because lost stores can outnumber lost deletes.
	countsCompare := p.standing.Position == before.Position && status.residentKeys != directory.UnknownCount
	if surplus := status.residentKeys - indexed.keys; countsCompare && surplus != p.keySurplus {
		p.keySurplus = surplus
		p.unreportedChanges++
	}
	// A copy that was verified before the latest change must be verified again.
	p.standing.Epoch.LostEvents += p.unreportedChanges

	usable := p.standing.State == directory.CopyConfirmed || p.standing.State == directory.CopyUnproven
	switch {
	case usable && !status.reachable:
		p.standing.State = directory.CopySuspect
	case usable && countsCompare && p.keySurplus != 0:
		p.standing.State = directory.CopyUnproven
	}
	return p
}

// adjustTrust returns the scan's trust settings for this peer, updated with its status. The L2 copies of an
// unreachable peer do not count. The preference for the peer as a chunk's holder is 3 if it is in state
// CopyConfirmed without temporary keys, 2 if it may have temporary keys, and 1 in state CopyUnproven.
func (p *peer) adjustTrust(trust chunks.Trust) chunks.Trust {
	trust.L2 = trust.L2 && p.status.reachable
	switch {
	case p.standing.State == directory.CopyConfirmed && p.status.temporaryKeys == 0:
		trust.Preference = 3
	case p.standing.State == directory.CopyConfirmed:
		trust.Preference = 2
	case p.standing.State == directory.CopyUnproven:
		trust.Preference = 1
	}
	return trust
}
