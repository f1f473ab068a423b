package jobs

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/order"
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
	// current is true if the server's index is known to be up to date, and delayed if it is known not to be. delay is
	// the least time that its latest report took.
	current, delayed bool
	delay            time.Duration
	// lags is true if the deletes in the server's L2 may still be on their way.
	lags bool
	// cannotProbe is true if the latest attempt to make the server report was futile.
	cannotProbe bool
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
			unsuitable[server.ID] = lacksEngine[server.RegistrationID] || d.Directory.Draining(server.ID) ||
				d.Directory.P2PTransportsDiffer(server.ID, d.job.Server.ID)
		}
		seed := xxh3.HashString(d.job.Server.ID)
		slices.SortFunc(servers, func(a, b directory.Server) int {
			return cmp.Or(
				cmp.Compare(sharedBytes[b.ID], sharedBytes[a.ID]),
				order.FalseFirst(unsuitable[a.ID], unsuitable[b.ID]),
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

// assessPeer returns the state of a peer for the current pass. It downgrades the directory's assessment to
// CopySuspect if the peer is unreachable, and to CopyUnproven if its events are missing or late.
func (d *drain) assessPeer(id string, status plan.Status) *peer {
	stream := d.streams.judge(id)
	p := &peer{standing: d.Directory.Standing(id), status: status, delayed: stream.State() == evidence.Delayed}
	if previous := d.peers[id]; previous != nil {
		p.cannotProbe = previous.cannotProbe
	}
	p.current = d.isCurrent(p, stream)
	p.lags = stream.Lags()
	if stream.TimelySince(d.freshAfter) {
		p.delay = stream.Delay()
	}
	p.standing.Epoch.LostEvents += stream.Losses()

	usable := p.standing.State == directory.CopyConfirmed || p.standing.State == directory.CopyUnproven
	switch {
	case usable && !status.Reachable:
		p.standing.State = directory.CopySuspect
	case usable && (p.delayed || stream.Incomplete()):
		p.standing.State = directory.CopyUnproven
	}
	return p
}

// doubtPoolsOfDelayedServers stops counting the copies in a shared pool if the events of a server that mounts it are
// late, because that server may have deleted them.
func (d *drain) doubtPoolsOfDelayedServers() {
	delayed := map[string]bool{}
	for id, p := range d.peers {
		if p.lags {
			delayed[id] = true
		}
	}
	if d.sourceIsDelayed() {
		delayed[d.server.ID] = true
	}
	if len(delayed) == 0 {
		return
	}
	doubtful := map[string]bool{}
	maps.Copy(doubtful, d.scope.DoubtfulPools)
	isDelayed := func(s directory.Server) bool { return delayed[s.ID] }
	for _, pool := range d.Directory.Pools() {
		if pool.Holder().Shared && slices.ContainsFunc(d.Directory.MountingServers(pool), isDelayed) {
			doubtful[pool.Backend] = true
		}
	}
	d.scope.DoubtfulPools = doubtful
}

// adjustTrust returns the scan's trust settings for this peer, updated with its status. The L2 copies of an
// unreachable or delayed peer do not count. The preference for the peer as a chunk's holder is 3 if it is in state
// CopyConfirmed without temporary keys, 2 if it may have temporary keys, and 1 in state CopyUnproven.
func (p *peer) adjustTrust(trust chunks.Trust) chunks.Trust {
	trust.L1 = trust.L1 && p.standing.State == directory.CopyConfirmed
	trust.L2 = trust.L2 && p.status.Reachable && !p.lags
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
