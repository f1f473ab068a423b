package servers

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"strings"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

const (
	// maxRequestShare is the largest share of a target's L1 that one prefetch may load. LMCache drops a
	// prefetch that does not fit, and evicts only once a second.
	maxRequestShare = 0.05

	// failuresBeforePause is the number of consecutive failed loads after which a target receives no more prefixes
	// of a model in the current pass.
	failuresBeforePause = 3
	// failuresBeforeGivingUp is the number of consecutive failed loads after which a target receives no more
	// prefixes of a model for the rest of the job.
	failuresBeforeGivingUp = 12

	// unavailableWait is how long a job without progress waits for a suspect or unreachable target.
	unavailableWait = 45 * time.Second
	// firstReportWait is how long a warm-up waits to learn the capacity of its new server.
	firstReportWait = time.Minute
	// warmEngineWait is how long a warm-up waits for its server's engine, which loads its model first.
	warmEngineWait = 15 * time.Minute
	// drainEngineWait is how long after a target's registration a drain waits for the target's engine.
	drainEngineWait = 5 * time.Minute
	// engineRetryInterval is the time between two requests to a server that has no engine for a model.
	engineRetryInterval = 30 * time.Second
)

// reasonDeferred is an internal reason code: no target can load the prefix now, but one may in a later pass. It
// never appears in a job's progress.
const reasonDeferred = "deferred"

// target is a server that may receive chunks in the current pass.
type target struct {
	directory.Server
	// status is the server's response to GET /status at the start of the pass.
	status serverStatus
	// standing is the assessment of whether copies on the server can be trusted.
	standing directory.Standing

	// capacityKnown is false if the server has not reported its L1 size. The smallest L1 in the fleet is then
	// assumed.
	capacityKnown bool
	// usableBytes is the L1 fill level that remains after the server evicts. The job does not fill L1 beyond it.
	usableBytes int64
	// maxRequestBytes is the most that one prefetch request should load: maxRequestShare of the L1 size.
	maxRequestBytes int64
	// assignedBytes is the size of the loads of this pass, and reportedBytes the part that has arrived.
	assignedBytes, reportedBytes int64
	// paused holds the names of the models for which the target receives no more loads in this pass, after failures.
	paused map[string]bool
}

// targetEngine is the key under which a job tracks failures: one model and world size on one registration of a
// server. A server that registers again therefore starts without failures.
type targetEngine struct {
	// server is the ID of the target.
	server string
	// registrationID identifies one registration of that server.
	registrationID uint64
	// model is the name of the model.
	model string
	// worldSize is the engine's number of GPU ranks.
	worldSize int
}

// engine returns the key under which the job tracks this target's failures for the model and world size in kind.
func (t *target) engine(kind engineKind) targetEngine {
	return targetEngine{server: t.ID, registrationID: t.Lease, model: kind.Model, worldSize: kind.worldSize}
}

// setTargets makes servers the targets of the next pass, computes their capacity limits, and resets the pass's
// assignments. statuses holds each server's status by ID. If the set of available targets has changed and the job
// has made progress within warmEngineWait, prefixes that were skipped for lack of a server or of room become
// eligible again.
func (c *copier) setTargets(servers []directory.Server, statuses map[string]serverStatus) {
	capacities := map[string]int64{} // server ID -> L1 bytes
	for _, declared := range c.directory.Capacities() {
		if declared.Tier == chunks.L1 {
			capacities[declared.Instance] += declared.Bytes
		}
	}
	smallest := int64(math.MaxInt64 / 2) // assumed for a server that has not declared its capacity
	for _, bytes := range capacities {
		smallest = min(smallest, bytes)
	}

	c.targets = nil
	c.assignedTo = map[chunkRef]*target{}
	c.usedBytes = map[int64]map[string]int64{}
	var eligible strings.Builder
	for _, server := range servers {
		t := &target{
			Server:   server,
			status:   statuses[server.ID],
			standing: c.directory.Standing(server.ID),
			paused:   map[string]bool{},
		}
		capacity := cmp.Or(capacities[server.ID], max(t.status.capacityBytes, 0))
		t.capacityKnown = capacity > 0
		capacity = cmp.Or(capacity, smallest)
		t.usableBytes = int64(t.status.safeFill() * float64(capacity))
		t.maxRequestBytes = int64(maxRequestShare * float64(capacity))
		c.targets = append(c.targets, t)
		if t.available() {
			fmt.Fprintf(&eligible, "%x ", server.Lease)
		}
	}

	// Other targets may take what the previous ones could not. A fleet may change forever, so only a job
	// that makes progress retries.
	if eligible.String() != c.skippedForTargets && time.Since(c.lastProgress) < warmEngineWait {
		maps.DeleteFunc(c.skipped, func(_ chunkRef, reason string) bool {
			return reason == reasonNoOtherServer || reason == reasonNoRoom
		})
	}
	c.skippedForTargets = eligible.String()
}

// available reports whether the target responded to its status request and is in state CopyConfirmed or
// CopyUnproven. Only then can a newly loaded copy become confirmed.
func (t *target) available() bool {
	state := t.standing.State
	return t.status.reachable && (state == directory.CopyConfirmed || state == directory.CopyUnproven)
}

// rejectionReason returns "" if target t can load prefix p now, where bytes is the size of the part that t lacks. It
// returns reasonDeferred if t may become ready in a later pass. Otherwise it returns reasonNoOtherServer (t is
// ineligible), reasonNotLoaded (t has failed too often) or reasonNoRoom.
func (c *copier) rejectionReason(t *target, p *prefix, bytes int64) string {
	engine := t.engine(p.last.engineKind)
	retryAt, lacksEngine := c.noEngineUntil[engine]
	age := registrationAge(t.Server)
	switch {
	case t.standing.State == directory.CopyShard, t.status.bufferOnly, c.directory.Draining(t.ID):
		return reasonNoOtherServer
	case lacksEngine && !c.engineMayBeStarting(t):
		return reasonNoOtherServer
	case c.consecutiveFailures[engine] >= failuresBeforeGivingUp:
		return reasonNotLoaded
	case !t.available() && time.Since(c.lastProgress) >= unavailableWait:
		return reasonNoOtherServer
	case !t.available(), t.paused[p.last.Model], lacksEngine && time.Now().Before(retryAt):
		return reasonDeferred
	case c.firstFailedOn[p.last] == t.ID && c.failedInPass[p.last] == c.pass:
		return reasonDeferred // The same target gets its second chance after a pause.
	case c.awaitsPeers(t):
		return reasonDeferred
	case !c.isDrain && !t.capacityKnown && age < firstReportWait:
		return reasonDeferred
	case bytes > 0 && !c.hasRoom(t, p, bytes):
		return reasonNoRoom
	}
	return ""
}

// engineMayBeStarting reports whether the job should keep waiting for an engine to connect to a target that has none
// for a model. A drain waits until drainEngineWait after the target's registration. A warm-up waits only while it
// has copied nothing. Neither waits longer than warmEngineWait without progress.
func (c *copier) engineMayBeStarting(t *target) bool {
	if c.isDrain {
		return registrationAge(t.Server) < drainEngineWait && time.Since(c.lastProgress) < warmEngineWait
	}
	return c.progress.CopiedBytes == 0 && time.Since(c.lastProgress) < warmEngineWait
}

// awaitsPeers reports whether the job should wait for a target's P2P discovery: the target lacks the peer that it
// would load from, and peersMayBeMissing is true. A drain needs the drained server as a peer, and a warm-up needs
// any peer.
func (c *copier) awaitsPeers(t *target) bool {
	source := "" // A warmed server loads from any peer.
	if c.isDrain {
		source = c.job.Server.ID
	}
	return t.status.awaitsPeer(source) && c.peersMayBeMissing(t)
}

// peersMayBeMissing reports whether the target or the job's server registered less than peerAttachGrace ago, and may
// not have discovered its P2P peers yet. It is false once the job has made no progress for unavailableWait.
func (c *copier) peersMayBeMissing(t *target) bool {
	own, _ := c.directory.Server(c.job.Server.ID)
	return min(registrationAge(own), registrationAge(t.Server)) < peerAttachGrace &&
		time.Since(c.lastProgress) < unavailableWait
}

// hasRoom reports whether a target can take more bytes of a prefix. A warm-up displaces only chunks that
// were not used within its window. A drain also displaces chunks that were idle longer than the prefix.
func (c *copier) hasRoom(t *target, p *prefix, bytes int64) bool {
	for window := c.job.Copy.WindowSeconds; c.usedWithin(t, window)+t.assignedBytes+bytes > t.usableBytes; {
		window /= 2
		if !c.isDrain || window < 60*max(p.idleMinutes, 1) {
			return false
		}
	}
	return true
}

// usedWithin returns the size of the chunks in a target's L1 that were used in the last windowSeconds, excluding the
// loads of this pass. The result is cached per window until the next pass.
func (c *copier) usedWithin(t *target, windowSeconds int64) int64 {
	if c.usedBytes[windowSeconds] == nil {
		footprints := c.directory.Footprints(nowMicros(), time.Duration(windowSeconds)*time.Second)
		used := map[string]int64{}
		for _, each := range c.targets {
			used[each.ID] = footprints[each.ID][chunks.L1].Used - each.reportedBytes
		}
		c.usedBytes[windowSeconds] = used
	}
	return c.usedBytes[windowSeconds][t.ID]
}

// targetScore ranks the targets for one prefix. The fields are in order of importance.
type targetScore struct {
	responsive bool // the target's last prefetch did not time out
	untried    bool // the target has not failed to load this prefix
	// prefixQuarters is the share of the prefix that the target has or is receiving, in quarters from 0 to 4.
	// Preferring a larger share keeps the turns of a conversation on one server.
	prefixQuarters int
	hasReported    bool // the target has reported events, so a copy there can be confirmed
	// tiebreak is a hash of the target and the prefix, so that the next leader makes the same choice.
	tiebreak uint64
}

// compare returns a positive number if s is the better target, a negative number if other is, and 0 if they are
// equal. It compares the fields in their order of declaration.
func (s targetScore) compare(other targetScore) int {
	return cmp.Or(
		compareBools(s.responsive, other.responsive),
		compareBools(s.untried, other.untried),
		cmp.Compare(s.prefixQuarters, other.prefixQuarters),
		compareBools(s.hasReported, other.hasReported),
		cmp.Compare(s.tiebreak, other.tiebreak),
	)
}

// chooseTarget selects the eligible target with the best targetScore, and sets the load's target, presentChunks,
// transferBytes and hasAlternative. It returns "" on success. If no target is eligible, it returns reasonDeferred if
// one may become ready, and otherwise the reason for skipping the prefix.
func (c *copier) chooseTarget(l *load) (reason string) {
	present := map[string]int{} // server ID -> leading chunks of the prefix in its L1
	for _, found := range c.directory.Chunks().Usable(l.prompt(), nil) {
		present[found.Instance] = found.L1
	}
	receiver, incoming := c.receiverOf(l)
	seed := xxh3.HashString(l.last.hash)

	reason = reasonNoOtherServer
	var best targetScore
	responsiveTargets := 0
	for _, t := range c.targets {
		has := present[t.ID]
		bytes := int64(len(l.hashes)-has) * l.bytesPerChunk()
		if rejected := c.rejectionReason(t, l.prefix, bytes); rejected != "" {
			if reason == reasonNoOtherServer || rejected == reasonDeferred {
				reason = rejected
			}
			continue
		}
		expected := has
		if t == receiver {
			expected = max(has, incoming)
		}
		score := targetScore{
			responsive:     !c.stalled[t.ID],
			untried:        t.ID != c.firstFailedOn[l.last],
			prefixQuarters: 4 * expected / len(l.hashes),
			hasReported:    t.standing.Epoch.FirstReportFound,
			tiebreak:       xxh3.HashStringSeed(t.ID, seed),
		}
		if score.responsive {
			responsiveTargets++
		}
		if l.target == nil || score.compare(best) > 0 {
			best = score
			l.target = t
			l.presentChunks = has
			l.transferBytes = bytes
		}
	}
	if l.target == nil {
		return reason
	}
	l.hasAlternative = responsiveTargets > 1
	return ""
}

// receiverOf returns the target that is receiving the longest part of a load's prefix in this pass, and
// the number of chunks in that part.
func (c *copier) receiverOf(l *load) (receiver *target, chunkCount int) {
	for n := len(l.hashes); n > 0; n-- {
		if t := c.assignedTo[chunkRef{engineKind: l.last.engineKind, hash: l.hashes[n-1]}]; t != nil {
			return t, n
		}
	}
	return nil, 0
}
