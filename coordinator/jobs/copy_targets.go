package jobs

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/order"
)

const (
	// maxRequestShare is the largest share of a target's L1 that one prefetch may load. LMCache drops a prefetch that
	// does not fit.
	maxRequestShare = 0.05

	// After failuresBeforePause consecutive failed loads, a target gets no more prefixes of a model in the current
	// pass. After failuresBeforeGivingUp, it gets none for the rest of the job.
	failuresBeforePause    = 3
	failuresBeforeGivingUp = 12

	// unavailableWait is how long a job without progress waits for a suspect or unreachable target, and for a lazily
	// allocated L1 that has stopped growing.
	unavailableWait = 45 * time.Second
	// firstReportWait is how long a warm-up waits to learn the capacity of its new server.
	firstReportWait = time.Minute
	// warmEngineWait is how long a warm-up waits for its server's engine, which loads its model first.
	warmEngineWait = 15 * time.Minute
	// drainEngineWait is how long after a target's start a drain waits for the target's first engine.
	drainEngineWait = 5 * time.Minute
	// engineRetryInterval is the time between two requests to a server that has no engine for a model.
	engineRetryInterval = 30 * time.Second
	// peerHandshakeWait is how long a job waits for a target to attach its next P2P peer. A server attaches one peer at
	// a time, and a handshake may take 60 s with a large L1.
	peerHandshakeWait = 75 * time.Second
)

// target is a server that may receive chunks in the current pass.
type target struct {
	directory.Server
	status   plan.Status // at the start of the pass
	standing directory.Standing
	delayed  bool // its events arrive late, so a copy there cannot be confirmed for now
	history  *serverHistory

	// capacityKnown is false if the server has not reported its L1 size. The smallest in the fleet is then assumed.
	capacityKnown bool
	// usableBytes is the fill level that remains after the server evicts. The job does not fill L1 beyond it.
	usableBytes int64
	// growingBytes is what usableBytes will still gain, while the server allocates its L1.
	growingBytes    int64
	maxRequestBytes int64
	contents        occupancy
	// pacer keeps the loads from outrunning the server's eviction.
	pacer *rateLimiter

	// assignedBytes is the size of the loads of this pass, and reportedBytes the part that has arrived.
	assignedBytes, reportedBytes int64
	// paused holds the models for which the target gets no more loads in this pass.
	paused map[string]bool
}

// serverHistory is what a job has observed of one registration of a server. All times are this leader's.
type serverHistory struct {
	firstSeen time.Time
	// stalled is true if a prefetch has timed out since the last successful load.
	stalled bool
	// busy is true if engines were using the server when the job first looked at it.
	busy bool
	// reordered is true once the job has moved the server's last copies to the end of its LRU order.
	reordered bool
	// ancestors holds its spare copies that precede a last copy in a prompt, and are therefore not evicted first.
	ancestors map[chunkRef]bool

	// The latest number of P2P peers and the largest L1 that the server has reported, and when they last changed.
	peers                       int
	allocatedBytes              int64
	peersChangedAt, allocatedAt time.Time
}

// engineModel identifies the engines that use the same KV layout.
type engineModel struct {
	model, suffix string
	worldSize     int
}

func (k engineKind) engineModel() engineModel {
	return engineModel{model: k.Model, suffix: k.Tags.Suffix(), worldSize: k.worldSize}
}

// targetEngine identifies an engine of one registration, so a server that registers again starts without failures.
type targetEngine struct {
	registrationID uint64
	engineModel
}

// engineHistory records the failures of a targetEngine since its last successful load.
type engineHistory struct {
	failures int
	// missingAt is when the target last said that it has no such engine. servesOtherModel is true if another engine
	// was connected to it then.
	missingAt        time.Time
	servesOtherModel bool
}

func (t *target) engine(kind engineKind) targetEngine {
	return targetEngine{registrationID: t.RegistrationID, engineModel: kind.engineModel()}
}

// setTargets makes servers the targets of the current pass.
func (c *copier) setTargets(servers []directory.Server, statuses map[string]plan.Status) {
	capacities := map[string]int64{} // server ID -> L1 bytes
	for _, declared := range c.Directory.Capacities() {
		if declared.Tier == chunks.L1 {
			capacities[declared.Instance] += declared.Bytes
		}
	}
	smallest := int64(math.MaxInt64 / 2)
	for _, bytes := range capacities {
		smallest = min(smallest, bytes)
	}

	c.targets = nil
	var available []uint64
	for _, server := range servers {
		t := &target{
			Server:   server,
			status:   statuses[server.ID],
			standing: c.Directory.Standing(server.ID),
			paused:   map[string]bool{},
		}
		c.updateHistory(t)
		capacity := cmp.Or(capacities[server.ID], max(t.status.CapacityBytes, 0))
		t.capacityKnown = capacity > 0
		c.setCapacity(t, cmp.Or(capacity, smallest))
		c.targets = append(c.targets, t)
		if t.available() {
			available = append(available, server.RegistrationID)
		}
	}

	// Other targets may take what the previous ones could not. A fleet may change forever, so only a job that makes
	// progress retries.
	if !slices.Equal(available, c.availableTargets) && c.Since(c.lastProgress) < warmEngineWait {
		for _, history := range c.prefixes {
			switch history.skipReason {
			case reasonNoOtherServer, reasonTargetUnreachable, reasonNoRoom:
				history.skipReason = ""
			}
		}
	}
	c.availableTargets = available
}

func (c *copier) updateHistory(t *target) {
	h := entryOf(c.servers, t.RegistrationID)
	if h.firstSeen.IsZero() {
		h.firstSeen = c.Now()
		h.peersChangedAt = c.Now()
		h.allocatedAt = c.Now()
	}
	if t.status.Reachable && len(t.status.Peers) != h.peers {
		h.peers = len(t.status.Peers)
		h.peersChangedAt = c.Now()
	}
	if t.status.AllocatedBytes > h.allocatedBytes {
		h.allocatedBytes = t.status.AllocatedBytes
		h.allocatedAt = c.Now()
	}
	t.history = h
}

// setCapacity derives a target's limits from the configured size of its L1. LMCache allocates a large L1 in the
// background, and its watermark applies to the part that exists.
func (c *copier) setCapacity(t *target, configured int64) {
	current := configured
	if isAllocating(&t.status) {
		current = min(t.status.AllocatedBytes, configured)
	}
	t.usableBytes = int64(t.status.SafeFill() * float64(current))
	t.maxRequestBytes = int64(maxRequestShare * float64(current))
	if c.Since(t.history.allocatedAt) < unavailableWait {
		t.growingBytes = int64(t.status.SafeFill() * float64(configured-current))
	}

	// A server evicts once a second, and what arrives in between must fit above its watermark.
	watermark := t.status.Watermark * float64(current)
	headroom := max(int64(float64(current)-watermark)/2, t.maxRequestBytes)
	t.pacer = &rateLimiter{agenda: c.Agenda, bytesPerSecond: func() int64 {
		if float64(max(t.status.UsedBytes, 0)+t.assignedBytes) < watermark {
			return 0
		}
		return headroom
	}}
}

// isAllocating reports whether a server has allocated only part of its L1, that is, less than 99%.
func isAllocating(status *plan.Status) bool {
	return status.AllocatedBytes > 0 && status.AllocatedBytes < status.CapacityBytes/100*99
}

// available reports whether a new copy on the target could become confirmed.
func (t *target) available() bool {
	state := t.standing.State
	return t.status.Reachable && (state == directory.CopyConfirmed || state == directory.CopyUnproven)
}

// rejectionReason returns "" if a target may be asked to load a prefix now, room permitting. It returns reasonDeferred
// if the target may become ready in a later pass.
func (c *copier) rejectionReason(t *target, p *prefix) string {
	engine := cmp.Or(c.engines[t.engine(p.last.engineKind)], &engineHistory{})
	// The refusal is outdated if the target's first engine has connected since.
	lacksEngine := !engine.missingAt.IsZero() && (engine.servesOtherModel || !t.status.HasEngine)
	history := c.historyOf(p)
	switch {
	case t.standing.State == directory.CopyShard, t.status.BufferOnly, c.Directory.Draining(t.ID):
		return reasonNoOtherServer
	case c.isDrain && c.Directory.P2PTransportsDiffer(t.ID, c.job.Server.ID):
		return reasonNoOtherServer
	case lacksEngine && !c.engineMayBeStarting(t):
		return reasonNoOtherServer
	case engine.failures >= failuresBeforeGivingUp && t.delayed:
		return reasonReportsDelayed
	case engine.failures >= failuresBeforeGivingUp:
		return reasonNotLoaded
	case !t.available() && c.Since(c.lastProgress) >= unavailableWait:
		return reasonTargetUnreachable
	case !t.available(), t.paused[p.last.Model], lacksEngine && c.Since(engine.missingAt) < engineRetryInterval:
		return reasonDeferred
	case history.failedOn == t.ID && history.failedInPass == c.pass:
		return reasonDeferred // The same target gets its second chance after a pause.
	case c.isAttaching(t):
		return reasonDeferred
	case !c.isDrain && !t.capacityKnown && c.Since(t.history.firstSeen) < firstReportWait:
		return reasonDeferred
	}
	return ""
}

// engineMayBeStarting reports whether the job should keep waiting for a target that has no engine for a model. A drain
// waits only for the first engine of a new server. A warm-up waits while it has copied nothing.
func (c *copier) engineMayBeStarting(t *target) bool {
	switch {
	case c.Since(c.lastProgress) >= warmEngineWait:
		return false
	case c.isDrain:
		return !t.status.HasEngine && c.uptime(t) < drainEngineWait
	}
	return c.progress.CopiedBytes == 0
}

// uptime returns the least time for which a target's process has been running. Its registration can be much younger,
// because every server registers again after a restore. LMCache's incarnation is its start time by its own clock.
func (c *copier) uptime(t *target) time.Duration {
	uptime := max(c.age(t.At), c.Since(t.history.firstSeen))
	stream, _ := c.Directory.StreamState(t.ID)
	if stream.Incarnation > 0 && !stream.AwaitsReport && !t.status.ServerTime.IsZero() {
		uptime = max(uptime, t.status.ServerTime.Sub(time.Unix(stream.Incarnation, 0)))
	}
	return uptime
}

// lacksPeer reports whether a target does not list the P2P peer that it would load from. A warmed server needs any.
func (c *copier) lacksPeer(t *target) bool {
	if c.isDrain {
		return t.status.AwaitsPeer(c.job.Server.ID)
	}
	return t.status.AwaitsPeer("")
}

// isAttaching reports whether a target should get no request yet, because it is about to discover its peers. After
// that, it is tried anyway, because it may load from shared storage.
func (c *copier) isAttaching(t *target) bool {
	return c.lacksPeer(t) && c.Since(t.history.firstSeen) < peerAttachGrace && c.Since(c.lastProgress) < unavailableWait
}

// peersMayBeMissing reports whether a target that has found nothing may just not be attached to its peers yet.
func (c *copier) peersMayBeMissing(t *target) bool {
	switch status := &t.status; {
	case c.Since(c.lastProgress) >= drainEngineWait:
		return false
	case c.isDrain && c.Directory.WithdrawnFromP2P(c.job.Server.ID):
		return true // It has just restarted, or seems dead for the moment.
	case c.lacksPeer(t):
		return c.Since(t.history.peersChangedAt) < peerHandshakeWait
	case status.P2PEnabled && !c.isDrain:
		fleet := len(c.Directory.State().Servers)
		return len(status.Peers) < fleet-1 && c.Since(t.history.peersChangedAt) < peerHandshakeWait
	case status.P2PEnabled:
		return false
	}
	// Without a list of peers, only a recent registration suggests it.
	own, _ := c.Directory.Server(c.job.Server.ID)
	return min(c.age(own.At), c.age(t.At)) < peerAttachGrace && c.Since(c.lastProgress) < unavailableWait
}

// targetScore ranks the targets for one prefix. The fields are in order of importance.
type targetScore struct {
	timely     bool // the target's events are not known to arrive late
	responsive bool // the target's last prefetch did not time out
	untried    bool // the target has not failed to load this prefix
	displaces  displacement
	// prefixQuarters is the share of the prefix that the target has or is receiving, from 0 to 4. Preferring a larger
	// share keeps the turns of a conversation on one server.
	prefixQuarters int
	ready          bool // the target's LRU order needs no change first
	hasReported    bool // the target has reported events, so a copy there can be confirmed
	// tiebreak is a hash of the target and the prefix, so that the next leader makes the same choice.
	tiebreak uint64
}

// compare returns a positive number if s is the better target.
func (s targetScore) compare(other targetScore) int {
	return cmp.Or(
		order.FalseFirst(s.timely, other.timely),
		order.FalseFirst(s.responsive, other.responsive),
		order.FalseFirst(s.untried, other.untried),
		cmp.Compare(other.displaces, s.displaces),
		cmp.Compare(s.prefixQuarters, other.prefixQuarters),
		order.FalseFirst(s.ready, other.ready),
		order.FalseFirst(s.hasReported, other.hasReported),
		cmp.Compare(s.tiebreak, other.tiebreak),
	)
}

// assignment is the choice of a target for a prefix.
type assignment struct {
	target *target
	// presentChunks is the number of leading chunks that the target has, and expectedChunks includes those that it is
	// receiving. transferBytes is the size of the others.
	presentChunks, expectedChunks int
	transferBytes                 int64
	displaces                     displacement
	// hasAlternative is true if another target could take the prefix.
	hasAlternative bool
	// awaitsRoom is true if a target has no room for the prefix yet, but will have.
	awaitsRoom bool
}

// chooseTarget returns the best target for a prefix. If none can take it, reason is reasonDeferred or the reason for
// giving up, and only awaitsRoom is valid.
func (c *copier) chooseTarget(p *resolvedPrefix) (a assignment, reason string) {
	present := c.leadingChunks(p)
	receiver, incoming := c.receiverOf(p)
	seed := xxh3.HashString(p.last.hash)

	reason = reasonNoOtherServer
	var best targetScore
	responsiveTargets := 0
	roomComing := false // a target will have free room in a moment
	for _, t := range c.targets {
		has := present[t.ID]
		expected := has
		if t == receiver {
			expected = max(has, incoming)
		}
		// Chunks that are on their way have their room already.
		bytes := int64(len(p.hashes)-expected) * p.bytesPerChunk()
		displaces := c.displacement(t, p.prefix, bytes)
		rejected := c.rejectionReason(t, p.prefix)
		switch {
		case rejected != "":
			if rejected == reasonDeferred && displaces == displacesNothing && c.isAttaching(t) {
				roomComing = true
			}
		case displaces != displacesNothing && c.willHaveRoom(t, bytes):
			rejected = reasonDeferred
			roomComing = true
			a.awaitsRoom = true
		case displaces == displacesTooMuch:
			rejected = reasonNoRoom
		}
		if rejected != "" {
			// Keep the first specific reason, unless some target may take the prefix in a later pass.
			if reason == reasonNoOtherServer || rejected == reasonDeferred {
				reason = rejected
			}
			continue
		}
		score := targetScore{
			timely:         !t.delayed,
			responsive:     !t.history.stalled,
			untried:        t.ID != c.historyOf(p.prefix).failedOn,
			displaces:      displaces,
			prefixQuarters: 4 * expected / len(p.hashes),
			ready:          displaces == displacesNothing || t.history.reordered || !t.hasSpareRoom(),
			hasReported:    t.standing.Epoch.FirstReportFound,
			tiebreak:       xxh3.HashStringSeed(t.ID, seed),
		}
		if score.responsive {
			responsiveTargets++
		}
		if a.target == nil || score.compare(best) > 0 {
			best = score
			a.target = t
			a.displaces = displaces
			a.presentChunks = has
			a.expectedChunks = expected
			a.transferBytes = bytes
		}
	}
	switch {
	case a.target == nil:
		return a, reason
	case a.displaces != displacesNothing && roomComing:
		return a, reasonDeferred
	}
	a.hasAlternative = responsiveTargets > 1
	return a, ""
}

// receiverOf returns the target that is receiving the longest part of a prefix in this pass, and the number of chunks
// in that part.
func (c *copier) receiverOf(p *resolvedPrefix) (receiver *target, chunkCount int) {
	for n := len(p.hashes); n > 0; n-- {
		if t := c.queue.assignedTo[chunkRef{engineKind: p.last.engineKind, hash: p.hashes[n-1]}]; t != nil {
			return t, n
		}
	}
	return nil, 0
}
