package executor

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/registry"
)

// This file is the oracle's part on time: the rules on isolation and progress, and the deadlines.

const (
	// justNow is the time in which an engine can fail between its last check and the decision that depends on it.
	justNow = 100 * time.Millisecond
	// noticeTime is how long a waiting move may take to notice that its destination is silent, and to check it briefly.
	noticeTime = 2 * time.Second
	// idleAllowance is how long a command may wait without a reason.
	idleAllowance = time.Second
	// freeCommitTime is how much of its commits does not count toward a command's deadline.
	freeCommitTime = time.Second
)

// laterOf returns the later of two times.
func laterOf(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// contains reports whether a time is within the interval.
func (i interval) contains(t time.Time) bool { return i.overlaps(t, t) }

func (i interval) overlaps(from, to time.Time) bool {
	endsEarlier := !i.to.IsZero() && i.to.Before(from)
	return !i.from.After(to) && !endsEarlier
}

// failedWithin reports whether an engine was unhealthy at some point between two times.
func (e *engine) failedWithin(from, to time.Time) bool {
	return slices.ContainsFunc(e.outages, func(i interval) bool { return i.overlaps(from, to) })
}

// failedThroughout reports whether an engine was unhealthy all the time.
func (e *engine) failedThroughout(from, to time.Time) bool {
	return slices.ContainsFunc(e.outages, func(i interval) bool { return i.contains(from) && i.contains(to) })
}

// busyTimes returns the times at which a worker of an engine was executing a command.
func (o *oracle) busyTimes(name string) (busy []interval) {
	for _, req := range o.requests {
		if req.rank.engine.name == name && !req.began.IsZero() && !req.isHealthCheck() {
			busy = append(busy, interval{req.began, req.ended})
		}
	}
	return busy
}

// uncovered returns the part of the time between from and to that is in none of the intervals.
func uncovered(from, to time.Time, intervals []interval) (total time.Duration) {
	slices.SortFunc(intervals, func(a, b interval) int { return a.from.Compare(b.from) })
	for _, i := range intervals {
		if !i.overlaps(from, to) {
			continue
		}
		total += max(i.from.Sub(from), 0)
		from = i.to
		if from.IsZero() {
			return total
		}
	}
	return total + max(to.Sub(from), 0)
}

// wasSilent reports whether an engine could not have responded for some time, because of a fault or a long command.
func (o *oracle) wasSilent(name string, from, to time.Time, least time.Duration) bool {
	busy := to.Sub(from) - uncovered(from, to, o.busyTimes(name))
	return o.fleet.engines[name].failedWithin(from, to) || busy >= least
}

// silences returns the times in which an engine was unhealthy, or executed a command that no leader waited for.
func (o *oracle) silences(e *engine) []interval {
	silences := slices.Clone(e.outages)
	for _, req := range o.requests {
		if req.rank.engine == e && !req.began.IsZero() && !req.isHealthCheck() && !req.answered {
			silences = append(silences, interval{req.began, cmp.Or(req.ended, req.rank.died)})
		}
	}
	return silences
}

// wasSilentFor reports whether an engine has responded to nothing for the given time, until some moment of a command.
// Commands that the engine executes may extend one of its silences at either end.
func (o *oracle) wasSilentFor(e *engine, least time.Duration, c *simCommand) bool {
	return slices.ContainsFunc(o.silences(e), func(silence interval) bool {
		to := silence.to
		if to.IsZero() || to.After(c.ended) {
			to = c.ended
		}
		return !silence.from.After(c.ended) && o.wasSilentOrBusy(e, to.Add(-least), laterOf(to, c.accepted))
	})
}

// wasSilentOrBusy reports whether an engine was silent or executing commands for virtually all of the given time.
func (o *oracle) wasSilentOrBusy(e *engine, from, to time.Time) bool {
	return uncovered(from, to, append(o.silences(e), o.busyTimes(e.name)...)) <= justNow
}

func (e *engine) diedWithin(from, to time.Time) bool {
	return slices.ContainsFunc(e.deaths, func(i interval) bool { return i.overlaps(from, to) })
}

// checkProgress checks that a command fails for lack of time only if it has used up its deadline, or if one of its
// engines has died, or has been silent for half of the deadline. For an unmodified source, a busy destination counts as
// silent. checkIsolation checks that the time was not wasted.
func (o *oracle) checkProgress(c *simCommand) {
	source, dest := o.fleet.engines[c.Source.Instance], o.fleet.engines[c.Dest.Instance]
	isHung := func(e *engine) bool {
		if e == nil {
			return false
		}
		ended := c.ended.Add(time.Microsecond) // The record rounds it down.
		return e.diedWithin(c.accepted, ended) || o.wasSilentFor(e, c.deadline()/2, c)
	}
	isStuck := o.wasStuck(dest, c.accepted, c.ended)
	o.check(c.runEntries <= 1+len(o.elections), "progress", "%s has repeated a commit that was only slow", c)

	took := c.ended.Sub(c.accepted)
	ranUntilDeadline := c.ended.Sub(c.decided) >= c.deadline()
	isJustified := false // whether the cause is true even if both engines were healthy
	switch Cause(fault.Code(&c.event)) {
	case "":
		o.cover(dest != nil && dest.failedWithin(c.accepted, c.accepted) && took > 5*time.Second,
			"a move outlasts a stall")
		o.cover(slices.ContainsFunc(c.commits, func(i interval) bool { return i.to.Sub(i.from) > time.Second }),
			"a command outlasts a slow commit")
		return
	case CauseUnsent, CauseUnreachable:
		isJustified = took >= c.deadline()
	case CauseTimeout:
		isJustified = ranUntilDeadline
	case CauseNotArrived:
		isJustified = ranUntilDeadline || o.hasMissedPeer(c) || o.excuse(c.hasLostArrival(), arrivalUnreported)
	case CauseInterrupted:
		isJustified = slices.ContainsFunc(o.elections, func(i interval) bool { return i.overlaps(c.accepted, c.ended) })
	case CauseWorkerError, CausePartial:
		haveAllResponded := !slices.ContainsFunc(c.requests, func(req *request) bool { return !req.answered }) &&
			!strings.Contains(c.event.Detail, "could not be reached")
		isJustified = haveAllResponded || ranUntilDeadline
		hasGivenUp := slices.ContainsFunc(c.requests, func(req *request) bool { return req.peerSilent })
		o.excuse(hasGivenUp && !isHung(dest) && !isStuck, sourceGivesUp)
	default: // It does not depend on time.
		return
	}
	hasWaited := dest != nil && o.hasWaitedInVain(c, dest)
	hasAvoidedHarm := hasWaited && !source.plugin
	o.cover(hasAvoidedHarm && !isHung(dest), "an unmodified source waits for a busy destination")
	isAcceptable := isJustified || isHung(source) || isHung(dest) || hasAvoidedHarm ||
		o.excuse(isStuck, destinationStuck) ||
		o.excuse(hasWaited && o.wasAbandoned(dest, c), sourceGivesUp)
	o.check(isAcceptable, "progress",
		"%s failed after %s, although its engines were only slow: %s", c, took, c.event.Detail)
}

// hasWaitedInVain reports whether a move has failed its check after its destination was silent or busy for half of the
// deadline.
func (o *oracle) hasWaitedInVain(c *simCommand, dest *engine) bool {
	return len(c.requests) == 0 && o.wasSilentOrBusy(dest, c.ended.Add(-c.deadline()/2), c.ended)
}

// wasAbandoned reports whether a source has given up on a move's destination while that move waited.
func (o *oracle) wasAbandoned(dest *engine, c *simCommand) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		hasGivenUp := req.peerSilent && req.peer.engine == dest
		isDuringWait := req.ended.After(c.accepted) && req.ended.Before(c.ended)
		return hasGivenUp && isDuringWait && o.commandOf[req] != c
	})
}

// hasMissedPeer reports whether a move's destination lacked some of the chunks at a time when the move looked for them.
func (o *oracle) hasMissedPeer(c *simCommand) bool {
	return slices.ContainsFunc(c.requests, func(req *request) bool {
		isOfTransferredChunk := func(r removal) bool {
			isDuringMove := !r.at.Before(req.began) && r.at.Before(c.ended)
			return isDuringMove && slices.Contains(c.keys[:req.found], r.key)
		}
		return req.transferred < req.found || slices.ContainsFunc(req.peer.removals, isOfTransferredChunk)
	})
}

// hasLostArrival reports whether a move's destination has lost an event of one of the transferred chunks.
func (c *simCommand) hasLostArrival() bool {
	return slices.ContainsFunc(c.requests, func(req *request) bool {
		return len(without(c.keys[:req.found], c.lostOnPeer(req))) < req.found
	})
}

// checkDeadline checks that a command begins within its deadline, and sends nothing once it has run for as long again.
func (o *oracle) checkDeadline(c *simCommand, req *request) {
	began := c.requests[0].asked
	hasBegunInTime := began.Sub(c.accepted) <= c.deadline()+freeCommitTime+justNow
	hasArrivedInTime := req.arrived.Sub(began) <= c.deadline()+justNow
	o.check(hasBegunInTime && hasArrivedInTime, "no harm", "%s was sent after its deadline", c)
}

// checkIsolation checks that there is a reason for the time between a command's acceptance and its first request.
func (o *oracle) checkIsolation(c *simCommand) {
	started := c.ended
	if len(c.requests) > 0 {
		started = c.requests[0].asked
		if c.Kind == registry.CommandMove {
			o.checkPartnerWasChecked(c, c.requests[0])
		}
	}

	reasons, doubted := o.reasonsToWait(c)
	idle := uncovered(c.accepted, started, reasons)
	idleWithDoubted := uncovered(c.accepted, started, append(reasons, doubted...))
	o.check(idle <= idleAllowance || o.excuse(idleWithDoubted <= idleAllowance, sourceGivesUp),
		"isolation", "%s waited for %s without a reason", c, idle)
}

// reasonsToWait returns the times in which a command may wait: for an election, for slow commits, for its engine, for
// the earlier commands of that engine, for their watch of an unmodified engine that may be serving, and for the
// destinations of those that are moves. A destination is a reason while it is silent or, if the source is unmodified,
// busy.
//
// doubted are the times in which a destination was busy after another move had given up on it. Waiting for those
// needs an exception.
func (o *oracle) reasonsToWait(c *simCommand) (reasons, doubted []interval) {
	source := o.fleet.engines[c.Source.Instance]
	reasons = append(o.silences(source), o.elections...)
	for _, other := range o.commands {
		if other.Source.Instance != source.name {
			continue
		}
		isEarlier := !other.accepted.IsZero() && !other.accepted.After(c.accepted)
		for _, commit := range other.commits {
			// A command whose first commit is lost was ahead in the queue, but is accepted only in the next term.
			wasAhead := other.wasLost(commit) && commit.from.Before(c.accepted.Add(justNow))
			holdsUp := isEarlier || wasAhead
			if commit.to.Sub(commit.from) > justNow && holdsUp {
				reasons = append(reasons, commit)
			}
		}
		if !isEarlier {
			continue
		}
		if o.mayWatch(other) {
			ends := []time.Time{other.accepted.Add(longestWatch), c.accepted.Add(c.deadline() / 2)}
			reasons = append(reasons, interval{other.accepted, slices.MinFunc(ends, time.Time.Compare)})
		}
		if len(other.requests) > 0 {
			reasons = append(reasons, interval{other.requests[0].asked, other.ended})
		}
		partner := o.fleet.engines[other.Dest.Instance]
		if partner == nil || other.ended.Before(c.accepted) {
			continue
		}
		o.cover(other != c && partner.failedWithin(c.accepted, c.accepted), "a command waits behind a hung partner")
		reasons = append(reasons, o.clearTimes(partner, other)...)
		if !source.plugin {
			reasons = append(reasons, o.waitingTimes(other, partner, o.busyTimes(partner.name))...)
		} else if o.wasAbandoned(partner, other) {
			doubted = append(doubted, o.waitingTimes(other, partner, o.busyTimes(partner.name))...)
		}
		reasons = append(reasons, o.waitingTimes(other, partner, o.silences(partner))...)
	}
	return reasons, doubted
}

// waitingTimes returns the part of each silence for which a move may wait for its destination. That is half of its
// deadline, counted from the start of the silence, the start of the move's wait, or the destination's last response
// during the silence, whichever is latest.
func (o *oracle) waitingTimes(move *simCommand, dest *engine, silences []interval) (waits []interval) {
	for _, silence := range silences {
		times := []time.Time{silence.from, queuedAt(move)}
		for _, req := range o.requests { // An engine that hangs can still finish its running command.
			isDuringSilence := silence.contains(req.ended) && !req.ended.Equal(silence.to)
			if req.rank.engine == dest && req.answered && isDuringSilence {
				times = append(times, req.ended)
			}
		}
		noticed := slices.MaxFunc(times, time.Time.Compare)
		if limit := noticed.Add(move.deadline()/2 + noticeTime); silence.to.IsZero() || silence.to.After(limit) {
			silence.to = limit
		}
		waits = append(waits, silence)
	}
	return waits
}

// clearTimes returns the times in which a move may give way to a clear that its destination is executing.
func (o *oracle) clearTimes(dest *engine, move *simCommand) (times []interval) {
	for _, req := range o.requests {
		if c := o.commandOf[req]; c != nil && c.Kind == registry.CommandClear && req.rank.engine == dest {
			from := laterOf(req.asked, move.accepted)
			to := slices.MinFunc([]time.Time{req.released, from.Add(noticeTime)}, time.Time.Compare)
			if to.After(from) {
				times = append(times, interval{from, to})
			}
		}
	}
	return times
}

// checkedAt returns the earliest time at which a move can have had its destination's last health check. After the
// check, it may have had to wait for its entry "created". That is not its first commit if an earlier leader lost one.
func (c *simCommand) checkedAt() time.Time {
	for _, created := range c.commits {
		if !c.sharesCommit && c.decided.Equal(created.to) {
			return created.from.Add(-justNow)
		}
	}
	return c.decided.Add(-justNow)
}

// wasLost reports whether a commit belongs to an attempt that did not reach the log, because its leader was deposed.
func (c *simCommand) wasLost(commit interval) bool {
	return c.accepted.IsZero() || commit.from.Before(c.accepted)
}

// queuedAt returns when a command began to wait: at its acceptance, or after the commit of its entry "created".
func queuedAt(c *simCommand) time.Time {
	created := slices.IndexFunc(c.commits, func(commit interval) bool { return !c.wasLost(commit) })
	if created < 0 || c.sharesCommit {
		return c.accepted
	}
	return c.commits[created].to
}

// mayHaveStalled reports whether an engine that has run out of memory was also silent for another reason, which would
// explain a failed transfer.
func (o *oracle) mayHaveStalled(e *engine, from, to time.Time) bool {
	return slices.ContainsFunc(append(o.busyTimes(e.name), e.pauses...), func(i interval) bool {
		isLong := i.to.IsZero() || i.to.Sub(i.from) >= time.Second
		return i.overlaps(from, to) && isLong
	})
}

// wasStuck reports whether an engine was out of memory as a destination at some point between two times. It then still
// responds to health checks, and only a transfer shows the fault.
func (o *oracle) wasStuck(e *engine, from, to time.Time) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		ranOutAsDestination := req.harm == harmNoMemory && req.culprit.engine == e && req.rank.engine != e
		return ranOutAsDestination && interval{req.blamed, req.culprit.died}.overlaps(from, to)
	})
}

// hasPassedCheck reports whether a move's destination was healthy at its check, or ended a command then, which an
// engine that hangs can still do. For a source with the plugin, it is enough that the destination was busy.
func (o *oracle) hasPassedCheck(c *simCommand) bool {
	source, dest := o.fleet.engines[c.Source.Instance], o.fleet.engines[c.Dest.Instance]
	checked := c.checkedAt()
	isExcused := slices.ContainsFunc(o.requests, func(req *request) bool {
		if req.rank.engine != dest || req.isHealthCheck() {
			return false
		}
		if source.plugin {
			return interval{req.asked, req.released}.overlaps(checked, c.decided)
		}
		return req.answered && interval{checked, c.decided}.contains(req.released)
	})
	o.cover(isExcused && source.plugin, "a move goes to a busy destination")
	return isExcused || !dest.failedThroughout(checked, c.decided)
}

// checkPartnerWasChecked checks that a move does not occupy its source with a destination that was known to hang.
func (o *oracle) checkPartnerWasChecked(c *simCommand, first *request) {
	dest := o.fleet.engines[c.Dest.Instance]
	o.check(o.hasPassedCheck(c) || o.excuse(o.wasStuck(dest, c.checkedAt(), c.decided), destinationStuck),
		"isolation", "%s was sent to a destination that hung", c)

	// A destination without memory passes its check. Once a move has timed out on it, the moves that were waiting
	// behind that one must not be sent.
	for _, other := range o.commands {
		hasWaited := slices.ContainsFunc(other.requests, func(req *request) bool {
			return req.peerSilent && req.answered && req.peer.stuck && req.peer == first.peer
		})
		// The record does not count a command from before a restart of its destination.
		isCurrent := hasWaited && other.submitted.After(first.peer.started)
		isSameRoute := other != c && other.Dest == c.Dest && other.Source.Instance == c.Source.Instance
		if isCurrent && isSameRoute && !o.mayHaveStalled(dest, other.accepted, c.decided) {
			o.check(c.accepted.After(other.ended) || first.arrived.Before(other.ended), "isolation",
				"%s occupied its source, although %s had just timed out", c, other)
		}
	}
}
