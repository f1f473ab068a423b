package executor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// The oracle compares what the engines have done with the five rules in DESIGN.md. Each exception that it allows is
// named there, and counted.

const (
	// oneCheck is the longest that hung partners may delay a queue.
	oneCheck = 6500 * time.Millisecond
	// justNow is the time in which an engine can fail between its last check and the message that depends on it.
	justNow = 100 * time.Millisecond

	// These parts of a rule depend on when cache events arrive. Each may fail in one of seedsPerMiss seeds.
	bestEffort      = "best effort"
	bestEffortRoom  = bestEffort + ", the room in an unmodified engine"
	bestEffortMarks = bestEffort + ", a compression while the index is behind"
	seedsPerMiss    = 1000
)

// expectedCoverage is what a few hundred seeds must reach, so that no rule holds only because it is never tested.
var expectedCoverage = []string{
	"outcome: done", "outcome: interrupted", "outcome: no_room", "outcome: compressed", "outcome: timeout",
	"outcome: unreachable", "outcome: unsent", "outcome: worker_error", "a command waits behind a hung partner",
	"a move deletes", "status names an engine",
}

// oracle judges a finished simulation.
type oracle struct {
	*simulation
	violations []string // the first of each rule
	seen       map[string]bool
}

func (s *simulation) judge() *oracle {
	o := &oracle{simulation: s, seen: map[string]bool{}}
	for _, c := range s.commands {
		if c.accepted.IsZero() {
			o.check(len(c.requests) == 0, "truth", "%s was refused, but sent", c)
			continue
		}
		o.seen["outcome: "+cmp.Or(c.event.Cause, "done")] = true
		o.checkOrder(c)
		o.checkOutcome(c)
		o.checkIsolation(c)
		for _, req := range c.requests {
			o.checkLoss(c, req)
			o.checkHarm(c, req)
		}
	}
	for i := range s.statuses {
		o.checkStatus(i)
	}
	return o
}

func (o *oracle) check(holds bool, rule, format string, args ...any) {
	if name := "violation: " + rule; !holds && !o.seen[name] {
		o.seen[name] = true
		o.violations = append(o.violations, rule+": "+fmt.Sprintf(format, args...))
	}
}

// excuse returns applies, and counts it.
func (o *oracle) excuse(applies bool, exception string) bool {
	if applies {
		o.seen["exception: "+exception] = true
	}
	return applies
}

func (o *oracle) checkOrder(c *simCommand) {
	for _, earlier := range o.commands {
		if earlier == c || earlier.accepted.IsZero() || earlier.accepted.After(c.submitted) {
			continue
		}
		for _, first := range earlier.requests {
			for _, second := range c.requests {
				o.check(first.rank.engine != second.rank.engine || first.arrived.Before(second.arrived), "order",
					"%s overtook %s", c, earlier)
			}
		}
	}
}

func (o *oracle) checkLoss(c *simCommand, req *request) {
	if !req.deleted {
		return
	}
	o.seen["a move deletes"] = true
	first := c.requestsTo(req.rank)[0]
	isOneMove := first == req && !req.rank.engine.plugin && c.Source.Location == disk
	hasGrown := req.lastServed.After(first.began) && req.indexed <= first.found
	o.check(req.longestAfter >= req.longestBefore || o.excuse(isOneMove, "loss by oneMove") ||
		o.excuse(hasGrown, "a request extends the prefix during its move") ||
		o.excuse(req.peerDropped, "the destination evicts during the delete"),
		"no loss", "%s shortened the longest prefix from %d chunks to %d", c, req.longestBefore, req.longestAfter)
}

func (c *simCommand) requestsTo(r *rank) []*request {
	return slices.DeleteFunc(slices.Clone(c.requests), func(req *request) bool { return req.rank != r })
}

func (c *simCommand) warns(text string) bool {
	return slices.ContainsFunc(c.event.Warnings, func(w string) bool { return strings.Contains(w, text) })
}

// checkOutcome compares a command's record with its requests.
func (o *oracle) checkOutcome(c *simCommand) {
	ev := c.event
	o.check(ev.State.Final() && (c.err == nil) == (ev.State == registry.EventDone), "truth",
		"%s is %s, with the error %v", c, ev.State, c.err)
	claimsUnsent := ev.Cause == string(CauseUnsent) || ev.Cause == string(CauseUnreachable) && len(ev.Workers) == 0 ||
		strings.HasPrefix(ev.Detail, "move: nothing was sent") || strings.Contains(ev.Detail, notSent) ||
		c.warns("nothing was sent")
	if claimsUnsent {
		o.check(len(c.requests) == 0, "truth", "%s was sent, but says otherwise", c)
	}
	if ev.State != registry.EventDone || claimsUnsent {
		return
	}
	o.check(len(c.requests) >= len(o.engines[0].ranks), "truth", "%s is done, but was not sent to all ranks", c)
	for _, req := range c.requests {
		o.check(req.answered && req.err == nil, "truth", "%s is done without a response", c)
		all := c.requestsTo(req.rank)
		if all[0] != req || req.tokens == 0 && ev.NumTokens > 0 && o.excuse(c.hasEmptyRank, "a rank looks empty") {
			continue
		}
		o.check(req.tokens == ev.NumTokens, "truth", "%s reports %d tokens instead of %d", c, ev.NumTokens, req.tokens)
		if c.Kind == registry.CommandMove && req.tokens > 0 {
			// An unmodified engine may evict the chunks that it has skipped, and a request may then store them again.
			hasEvicted := !req.peer.engine.plugin && len(req.received) > 0 && len(req.received) < req.found
			hasArrived := int64(req.transferred*simChunk) == ev.NumTokens
			o.check(hasArrived || o.excuse(hasEvicted, "a transfer evicts its prefix"),
				"truth", "%s is done, but has not arrived", c)
			last := all[len(all)-1]
			o.check(last.deleted == (!*c.Copy && !c.warns("keeps the prompt")) || last.found == 0, "truth",
				"%s misreports whether the source keeps the prompt", c)
		}
	}
}

func (i interval) overlaps(from, to time.Time) bool {
	return !i.from.After(to) && (i.to.IsZero() || !i.to.Before(from))
}

// failedWithin reports whether an engine was unhealthy at some point between two times.
func (e *engine) failedWithin(from, to time.Time) bool {
	return slices.ContainsFunc(e.outages, func(i interval) bool { return i.overlaps(from, to) })
}

// failedThroughout reports whether an engine was unhealthy all the time.
func (e *engine) failedThroughout(from, to time.Time) bool {
	return slices.ContainsFunc(e.outages, func(i interval) bool { return i.overlaps(from, from) && i.overlaps(to, to) })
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
		if from = i.to; from.IsZero() {
			return total
		}
	}
	return total + max(to.Sub(from), 0)
}

// wasSilent reports whether an engine could not have responded for some time, because of a fault or a long command.
func (o *oracle) wasSilent(name string, from, to time.Time, least time.Duration) bool {
	return o.fleet.engines[name].failedWithin(from, to) || to.Sub(from)-uncovered(from, to, o.busyTimes(name)) >= least
}

func (o *oracle) checkIsolation(c *simCommand) {
	source, dest := o.fleet.engines[c.Source.Instance], o.fleet.engines[c.Dest.Instance]
	if len(c.requests) > 0 && dest != nil {
		o.checkPartnerWasChecked(c, c.requests[0])
	}
	if source.failedWithin(c.submitted, c.ended) || dest != nil && dest.failedWithin(c.submitted, c.ended) {
		return
	}
	if c.event.Cause == string(CauseUnreachable) && c.Deadline != 30*time.Millisecond {
		checked := c.submitted.Add(-time.Second) // It may have joined an earlier check.
		o.check(dest != nil && o.wasSilent(dest.name, checked, c.ended, 400*time.Millisecond), "isolation",
			"%s was refused, although its engines were healthy: %s", c, c.event.Detail)
	}

	// A command may wait while earlier ones run, and while their healthy destinations are busy.
	started := c.ended
	if len(c.requests) > 0 {
		started = c.requests[0].arrived
	}
	var work []interval
	allowed := oneCheck
	for _, other := range o.commands {
		if other.Source.Instance != source.name || other.accepted.IsZero() || other.ended.Before(c.submitted) ||
			other.submitted.After(c.accepted) {
			continue
		}
		if len(other.requests) > 0 {
			work = append(work, interval{other.requests[0].arrived, other.ended})
		}
		switch partner := o.fleet.engines[other.Dest.Instance]; {
		case partner == nil:
		case !partner.failedWithin(c.accepted, started):
			work = append(work, o.busyTimes(partner.name)...)
		case partner.failedWithin(c.accepted, c.accepted):
			o.seen["a command waits behind a hung partner"] = true
			work = append(work, slices.DeleteFunc(o.busyTimes(partner.name), func(busy interval) bool {
				return busy.to.IsZero() || partner.failedWithin(busy.from, busy.to) // It may have recovered.
			})...)
		default:
			allowed += oneCheck // It has failed later than the others.
		}
	}
	idle := uncovered(c.accepted, started, work)
	o.check(idle <= allowed || c.event.State == registry.EventInterrupted, "isolation",
		"%s waited for %s while its engine was idle", c, idle)
}

// wasStuck reports whether an engine has run out of memory as a destination. It then still responds to health checks,
// and only a transfer shows the fault.
func (o *oracle) wasStuck(e *engine) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		return req.harm == harmNoMemory && req.culprit.engine == e && req.rank.engine != e
	})
}

// checkPartnerWasChecked checks that a move does not occupy its source with a destination that was known to hang.
func (o *oracle) checkPartnerWasChecked(c *simCommand, first *request) {
	dest := o.fleet.engines[c.Dest.Instance]
	if !o.wasStuck(dest) {
		o.check(!dest.failedThroughout(first.asked.Add(-justNow), first.asked), "isolation",
			"%s was sent to a destination that hung", c)
	}
	for _, other := range o.commands {
		hasWaited := slices.ContainsFunc(other.requests, func(req *request) bool {
			return req.peerSilent && req.answered && req.peer.stuck && req.peer == first.peer
		})
		// The record does not count a command from before a restart of its destination.
		isCurrent := hasWaited && other.submitted.After(first.peer.started)
		if isCurrent && other.Dest == c.Dest && other.Source.Instance == c.Source.Instance && other != c {
			o.check(c.accepted.After(other.ended) || first.arrived.Before(other.ended), "isolation",
				"%s occupied its source, although %s had just timed out", c, other)
		}
	}
}

func (o *oracle) checkHarm(c *simCommand, req *request) {
	kinds := map[bool]int{}
	for _, other := range c.requestsTo(req.rank) {
		m, isMove := other.msg.(*lmcache.MoveWorkerMsg)
		kinds[isMove && *m.Copy]++
	}
	o.check(kinds[true] <= 1 && kinds[false] <= 1, "no harm", "%s was sent twice", c)

	switch req.harm {
	case "":
		return
	case harmNoMemory:
		view := c.views[req.rank]
		if o.excuse(!view.isChecked[req.culprit] || view.isLossy, "a cache is not checked") ||
			o.excuse(o.hasUnforeseenChunks(req.culprit), "the index is behind when a move is checked") ||
			o.excuse(req.culpritHasPins, "pins fill a cache") {
			return
		}
	case harmDeadPeer:
		dest := req.culprit.engine
		if o.excuse(!dest.failedThroughout(req.asked.Add(-justNow), req.began) || o.wasStuck(dest),
			"a destination dies after its check") {
			return
		}
	}
	rule := "no harm"
	if req.harm == harmNoMemory {
		rule = bestEffortRoom
	} else if req.harm == harmWrongData && !req.wasIndexCurrent {
		rule = bestEffortMarks
	}
	o.check(false, rule, "after %s, %s %s", c, cmp.Or(req.culprit, req.rank).engine.name, req.harm)
}

// hasUnforeseenChunks reports whether a move has taken room on a worker for chunks that the index did not list on its
// source, or about which it was wrong in a CPU cache.
func (o *oracle) hasUnforeseenChunks(r *rank) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		if req.peer == nil || req.rank != r && req.peer != r {
			return false
		}
		c := o.commandOf[req]
		view, isDelete := c.views[req.rank], c.requestsTo(req.rank)[0] != req
		wasListed := func(key registry.Key) bool { return isDelete || slices.Contains(view.inMemory[r], key) }
		return req.found > view.prefix || req.rank == r && len(without(req.reloaded, view.inMemory[r])) > 0 ||
			req.peer == r && slices.ContainsFunc(req.received, wasListed)
	})
}

// checkStatus checks that status names only engines that have not responded, and keeps naming them while they hang.
func (o *oracle) checkStatus(i int) {
	now := o.statuses[i]
	for name, isUrgent := range now.named {
		o.seen["status names an engine"] = true
		isGuilty := slices.ContainsFunc(o.commands, func(c *simCommand) bool {
			return (c.Source.Instance == name || c.Dest.Instance == name) && c.err != nil && !c.accepted.IsZero() &&
				!c.ended.After(now.at) && o.wasSilent(name, c.submitted, c.ended, justNow/10)
		})
		o.check(isGuilty || !isUrgent, "truth", "after %s, status names the healthy %s", now.after.EventID, name)
	}
	for _, earlier := range o.statuses[:i+1] {
		c := earlier.after
		source, dest := o.fleet.engines[c.Source.Instance], o.fleet.engines[c.Dest.Instance]
		isSourceHung := source.failedThroughout(c.submitted, now.at)
		_, namesSource := now.named[source.name]
		_, namesDest := now.named[c.Dest.Instance]
		switch {
		case c.event.State == registry.EventTimedOut && isSourceHung && c.requests[0].began.IsZero():
			o.check(namesSource || namesDest || o.hasResponded(source, c.ended, now.at), "truth",
				"after %s, status omits %s, on which %s timed out", now.after.EventID, source.name, c.EventID)
		case dest == nil || !dest.failedThroughout(c.submitted, now.at) || o.hasResponded(dest, c.ended, now.at):
		case c.event.Cause == string(CauseWorkerError) && c.requests[0].peerSilent,
			c.event.Cause == string(CauseUnreachable) && len(c.event.Workers) == 0 &&
				c.ended.Sub(c.accepted) > time.Second:
			o.check(namesDest, "truth", "after %s, status omits %s, for which %s waited",
				now.after.EventID, dest.name, c.EventID)
		}
	}
}

// hasResponded reports whether the executor has had a response from an engine between two times. An engine that has run
// out of memory still responds on some ranks or ports.
func (o *oracle) hasResponded(e *engine, from, to time.Time) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		c := o.commandOf[req]
		return req.rank.engine == e && req.answered && !req.ended.After(to) &&
			(req.ended.After(from) || c != nil && c.ended.After(from))
	})
}
