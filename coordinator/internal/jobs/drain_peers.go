package jobs

import (
	"cmp"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// maxPeers limits the servers that a drain copies to and whose L1 it relies on. Each status lists all P2P peers, so
// sampling a whole fleet would be quadratic.
const maxPeers = 128

// peer is what a drain knows about another server in the current pass.
type peer struct {
	// standing is the directory's assessment of whether copies on the server can be trusted, adjusted by assessPeer.
	standing directory.Standing
	// status is the server's response to GET /status in the current pass.
	status plan.Status
	// keySurplus is by how much the server's own key count exceeded the directory's when the server was last idle.
	keySurplus int64
	// unreportedChanges counts how often keySurplus has changed. Each change means lost or late events.
	unreportedChanges int64
}

// selectPeers returns the other registered, verified servers, sorted by ID. These are the drain's possible targets.
// If there are more than maxPeers, it keeps those that hold the most bytes of the drained server's chunks. Among
// equals, it prefers servers that are not draining and not known to lack an engine.
func (d *drain) selectPeers() []directory.Server {
	servers := slices.DeleteFunc(d.Directory.State().Servers, func(s directory.Server) bool {
		return s.ID == d.job.Server.ID || s.Unverified()
	})
	if len(servers) > maxPeers {
		sharedBytes := d.sharedBytes()
		unsuitable := map[string]bool{}
		lacksEngine := map[uint64]bool{}
		for engine, history := range d.engines {
			lacksEngine[engine.registrationID] = lacksEngine[engine.registrationID] || !history.missingAt.IsZero()
		}
		for _, server := range servers {
			unsuitable[server.ID] = lacksEngine[server.Lease] || d.Directory.Draining(server.ID)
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
func (d *drain) sharedBytes() map[string]int64 {
	shared := map[string]int64{}
	if d.pass == 0 {
		own := []string{d.job.Server.ID}
		for _, candidate := range d.Directory.Chunks().EachCandidate(own, chunks.WithoutDurableCopy, d.currentScope()) {
			shared[candidate.Holder] += candidate.Bytes()
		}
	}
	for w := range d.tracked() {
		if w.copy != nil {
			shared[w.copy.server] += w.Bytes()
		}
	}
	return shared
}

// indexedL1 returns, by server ID, the number and total size of the keys that the directory lists in the server's
// own L1.
func (env *Env) indexedL1() map[string]totals {
	indexed := map[string]totals{}
	for _, usage := range env.Directory.Chunks().StorageUsage() {
		if usage.Tier == chunks.L1 && !usage.Shared {
			sum := indexed[usage.Instance]
			sum.add(usage.Keys, usage.Bytes)
			indexed[usage.Instance] = sum
		}
	}
	return indexed
}

// assessPeer returns the state of a peer for the current pass. It downgrades the directory's assessment to
// CopySuspect if the peer is unreachable, and to CopyUnproven if the idle peer's own key count differs from the
// directory's. before is the peer's standing when status was requested. indexed is the directory's total for the
// peer's L1, read at least directory.ReportLag later.
func (d *drain) assessPeer(id string, before directory.Standing, status plan.Status, indexed totals) *peer {
	var p peer
	if previous := d.peers[id]; previous != nil {
		p = *previous
	}
	p.standing = d.Directory.Standing(id)
	p.status = status

	// A lost report leaves no gap until the server reports again. Until then, only the counts show it. A
	// surplus is no better than a deficit, because lost stores can outnumber lost deletes.
	countsCompare := p.standing.Position == before.Position && status.ResidentKeys != directory.UnknownCount
	if surplus := status.ResidentKeys - indexed.keys; countsCompare && surplus != p.keySurplus {
		p.keySurplus = surplus
		p.unreportedChanges++
	}
	// A copy that was verified before the latest change must be verified again.
	p.standing.Epoch.LostEvents += p.unreportedChanges

	usable := p.standing.State == directory.CopyConfirmed || p.standing.State == directory.CopyUnproven
	switch {
	case usable && !status.Reachable:
		p.standing.State = directory.CopySuspect
	case usable && countsCompare && p.keySurplus != 0:
		p.standing.State = directory.CopyUnproven
	}
	return &p
}

// adjustTrust returns the scan's trust settings for this peer, updated with its status. The L2 copies of an
// unreachable peer do not count. The preference for the peer as a chunk's holder is 3 if it is in state
// CopyConfirmed without temporary keys, 2 if it may have temporary keys, and 1 in state CopyUnproven.
func (p *peer) adjustTrust(trust chunks.Trust) chunks.Trust {
	trust.L1 = trust.L1 && p.standing.State == directory.CopyConfirmed
	trust.L2 = trust.L2 && p.status.Reachable
	switch {
	case p.standing.State == directory.CopyConfirmed && p.status.TemporaryKeys == 0:
		trust.Preference = 3
	case p.standing.State == directory.CopyConfirmed:
		trust.Preference = 2
	case p.standing.State == directory.CopyUnproven:
		trust.Preference = 1
	}
	return trust
}
