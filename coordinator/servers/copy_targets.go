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

	// After failuresBeforePause failed loads in a row, a target gets no more of a model in this pass.
	// After failuresBeforeGivingUp, it gets no more of the model at all.
	failuresBeforePause    = 3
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

// reasonDeferred means that a target may take a prefix in a later pass. It is never reported.
const reasonDeferred = "deferred"

// target is a server that may receive chunks in the current pass.
type target struct {
	directory.Server
	status   serverStatus
	standing directory.Standing

	capacityKnown bool
	// usableBytes is the part of L1 that survives an eviction.
	usableBytes     int64
	maxRequestBytes int64
	// assignedBytes is the size of the loads of this pass, and reportedBytes the part that has arrived.
	assignedBytes, reportedBytes int64
	// paused lists the models of which the target gets nothing more in this pass.
	paused map[string]bool
}

// targetEngine identifies an engine of one server process.
type targetEngine struct {
	server         string
	registrationID uint64
	model          string
	worldSize      int
}

func (t *target) engine(kind engineKind) targetEngine {
	return targetEngine{server: t.ID, registrationID: t.Lease, model: kind.Model, worldSize: kind.worldSize}
}

// setTargets makes the servers with a status the targets of the next pass.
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
	if eligible.String() != c.skippedFor && time.Since(c.lastProgress) < warmEngineWait {
		maps.DeleteFunc(c.skipped, func(_ chunkRef, reason string) bool {
			return reason == reasonNoOtherServer || reason == reasonNoRoom
		})
	}
	c.skippedFor = eligible.String()
}

// available reports whether a copy on the target can be confirmed now.
func (t *target) available() bool {
	state := t.standing.State
	return t.status.reachable && (state == directory.CopyConfirmed || state == directory.CopyUnproven)
}

// obstacle returns why a target cannot load a number of bytes of a prefix now, or "" if it can.
func (c *copier) obstacle(t *target, p *prefix, bytes int64) string {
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

// engineMayBeStarting reports whether it is worth waiting for an engine to attach to a target.
func (c *copier) engineMayBeStarting(t *target) bool {
	if c.isDrain {
		return registrationAge(t.Server) < drainEngineWait && time.Since(c.lastProgress) < warmEngineWait
	}
	return c.progress.CopiedBytes == 0 && time.Since(c.lastProgress) < warmEngineWait
}

// awaitsPeers reports whether a target is about to attach the peers that it would load from.
func (c *copier) awaitsPeers(t *target) bool {
	source := "" // A warmed server loads from any peer.
	if c.isDrain {
		source = c.job.Server.ID
	}
	return t.status.awaitsPeer(source) && c.peersMayBeMissing(t)
}

// peersMayBeMissing reports whether the target or the job's server is too new for P2P to work.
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

// usedWithin returns how many bytes of a target's L1 were used within a window, without the loads of
// this pass.
func (c *copier) usedWithin(t *target, windowSeconds int64) int64 {
	if c.usedBytes[windowSeconds] == nil {
		worth := c.directory.Worth(nowMicros(), time.Duration(windowSeconds)*time.Second)
		used := map[string]int64{}
		for _, each := range c.targets {
			used[each.ID] = worth[each.ID][chunks.L1].Used - each.reportedBytes
		}
		c.usedBytes[windowSeconds] = used
	}
	return c.usedBytes[windowSeconds][t.ID]
}

// targetScore ranks the targets for one prefix. The fields are in order of importance.
type targetScore struct {
	responsive bool // the target's last prefetch did not time out
	untried    bool // the target has not failed to load this prefix
	// quarters is how much of the prefix the target has or is receiving, in quarters. This keeps the
	// turns of a conversation together.
	quarters int
	reports  bool // the target has reported events, so a copy there can be confirmed
	// tiebreak is a hash of the target and the prefix, so that the next leader makes the same choice.
	tiebreak uint64
}

func (s targetScore) compare(other targetScore) int {
	return cmp.Or(
		compareBools(s.responsive, other.responsive),
		compareBools(s.untried, other.untried),
		cmp.Compare(s.quarters, other.quarters),
		compareBools(s.reports, other.reports),
		cmp.Compare(s.tiebreak, other.tiebreak),
	)
}

// chooseTarget sets the target of a load. If no target can take the prefix, it returns the reason.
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
		if obstacle := c.obstacle(t, l.prefix, bytes); obstacle != "" {
			if reason == reasonNoOtherServer || obstacle == reasonDeferred {
				reason = obstacle
			}
			continue
		}
		expected := has
		if t == receiver {
			expected = max(has, incoming)
		}
		score := targetScore{
			responsive: !c.stalled[t.ID],
			untried:    t.ID != c.firstFailedOn[l.last],
			quarters:   4 * expected / len(l.hashes),
			reports:    t.standing.Epoch.FirstReportFound,
			tiebreak:   xxh3.HashStringSeed(t.ID, seed),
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
