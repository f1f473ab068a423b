package executor

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// The oracle compares what the engines have done with the six rules in DESIGN.md. Those on isolation and progress
// are in simulation_time_test.go.

// These parts of the rule "no harm" depend on when cache events arrive.
const (
	bestEffortRoom  = "best effort, the room in an unmodified engine"
	bestEffortMarks = "best effort, a compression while the index is behind"
)

// budgetOf has the checks that may fail in a few fresh seeds, and the budget that each counts toward. The oracle can
// only approximate its judgments of time, so do not refine it for a miss that is within their budget.
var budgetOf = map[string]string{
	bestEffortRoom: "room", bestEffortMarks: "marks", "isolation": "time", "progress": "time", "status": "time",
}

// violation is a failed check.
type violation struct{ rule, detail string }

func (v violation) String() string { return v.rule + ": " + v.detail }

// exception is a case in which a rule does not hold. DESIGN.md lists them.
type exception string

const (
	lossByOneMove     exception = "oneMove deletes without a confirmation"
	prefixGrows       exception = "a request extends the prefix during its move"
	copyDuringDelete  exception = "a copy arrives during the delete, and its source evicts it"
	destinationEvicts exception = "the destination evicts during the delete"
	staleConfirmation exception = "another copy confirms a lost transfer"
	unconfirmedLoss   exception = "the index cannot reveal a lost transfer"
	rankLooksEmpty    exception = "a rank looks empty"
	prefixEvicted     exception = "a transfer evicts its prefix"
	cacheUnchecked    exception = "a cache is not checked"
	indexBehind       exception = "the index is behind when a move is checked"
	pinsFillCache     exception = "pins fill a cache"
	failureAfterCheck exception = "a destination fails after its check"
	sourceGivesUp     exception = "a source gives up on a stalled destination"
	arrivalUnreported exception = "the events of an arrival are lost"
	destinationStuck  exception = "a destination without memory passes its check"
)

// ceilings has, for each exception, how many of 1,000 seeds may need it. They are about 1.5 times the measured rates,
// so a change that makes an exception common fails the run.
var ceilings = map[exception]float64{
	lossByOneMove: 5, prefixGrows: 6, destinationEvicts: 5, staleConfirmation: 85, rankLooksEmpty: 18,
	prefixEvicted: 55, cacheUnchecked: 45, indexBehind: 55, pinsFillCache: 3, failureAfterCheck: 50, sourceGivesUp: 35,
	unconfirmedLoss: 11, arrivalUnreported: 32, destinationStuck: 32, copyDuringDelete: 1,
}

// expectedCoverage is what a few hundred seeds must reach, so that no rule holds only because it is never tested.
var expectedCoverage = []string{
	"outcome: done", "outcome: interrupted", "outcome: no_room", "outcome: compressed", "outcome: timeout",
	"outcome: unreachable", "outcome: unsent", "outcome: worker_error", "outcome: not_arrived",
	"a command waits behind a hung partner", "a move deletes", "status names an engine", "two commits suffice",
	"a move goes to a busy destination", "a move outlasts a stall", "a command outlasts a slow commit",
	"a command follows an unanswered one", "an unmodified source waits for a busy destination",
	"a prompt is cleared", "a disk is cleared", "a cleared prompt is still listed", "outcome: plugin_required",
	"a move gives way to the clear of a prompt", "a move gives way to another move",
}

// oracle judges a finished simulation.
type oracle struct {
	*simulation
	violations []violation // the first of each rule
	seen       map[string]bool
}

func (s *simulation) judge() *oracle {
	o := &oracle{simulation: s, seen: map[string]bool{}}
	for _, c := range s.commands {
		if c.accepted.IsZero() {
			o.check(len(c.requests) == 0, "truth", "%s was refused, but sent", c)
			o.check(!errors.Is(c.err, ErrBusy), "progress", "%s was refused far below the limits: %v", c, c.err)
			continue
		}
		o.seen["outcome: "+cmp.Or(c.event.Cause, "done")] = true
		o.cover(c.sharesCommit, "two commits suffice")
		o.cover(c.warns(reasonCrossed), "a move gives way to another move")
		o.checkOrder(c)
		o.checkOutcome(c)
		o.checkMovesDuringClear(c)
		o.checkIsolation(c)
		o.checkProgress(c)
		for _, req := range c.requests {
			o.checkLoss(c, req)
			o.checkHarm(c, req)
			o.checkCleared(c, req)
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
		o.violations = append(o.violations, violation{rule, fmt.Sprintf(format, args...)})
	}
}

// excuse returns applies, and counts it.
func (o *oracle) excuse(applies bool, e exception) bool {
	o.cover(applies, "exception: "+string(e))
	return applies
}

// cover counts a situation if it has occurred.
func (o *oracle) cover(hasOccurred bool, situation string) {
	if hasOccurred {
		o.seen[situation] = true
	}
}

// checkOrder checks that no worker executes an earlier command after c.
func (o *oracle) checkOrder(c *simCommand) {
	for _, earlier := range o.commands {
		if !earlier.accepted.Before(c.accepted) {
			continue
		}
		for _, first := range earlier.requests {
			for _, second := range c.requests {
				o.check(first.rank.engine != second.rank.engine || first.arrived.Before(second.arrived), "order",
					"%s was sent before %s", c, earlier)
				if first.rank == second.rank && !second.began.IsZero() {
					o.cover(!first.answered, "a command follows an unanswered one")
					o.check(first.began.Before(second.began), "order", "%s took effect before %s", c, earlier)
				}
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
	// A rank that had less to send than the others deletes as much as they do. What the index listed must survive that.
	isUnlisted := req.indexed <= first.found || req.indexed <= min(req.found, req.longestAfter)
	hasGrown := req.lastServed.After(first.began) && req.longestBefore > first.found && isUnlisted &&
		req.longestAfter >= first.found
	hasReceivedMore := isUnlisted && req.longestAfter >= first.found && o.hasCopyDuring(req)
	wasEvicted := req.peerDropped && !o.hasMovedAway(req.peer, first.began, req)
	o.check(req.longestAfter >= req.longestBefore || o.excuse(isOneMove, lossByOneMove) ||
		o.excuse(hasGrown, prefixGrows) || o.excuse(hasReceivedMore, copyDuringDelete) ||
		o.excuse(first.wasLost && c.wasOnPeer(first, first.found), staleConfirmation) ||
		o.excuse(first.wasLost && c.hasBlindConfirmation(first), unconfirmedLoss) ||
		o.excuse(!first.wasLost && wasEvicted && c.wasOnPeer(first, first.found), destinationEvicts),
		"no loss", "%s shortened the longest prefix from %d chunks to %d", c, req.longestBefore, req.longestAfter)
}

// hasCopyDuring reports whether another rank sent the longest prefix to a rank during its delete, and no move removed
// that prefix from the sender meanwhile.
func (o *oracle) hasCopyDuring(deletion *request) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		c := o.commandOf[req]
		isDuring := req.began.After(deletion.arrived) && req.began.Before(deletion.ended)
		return c != nil && isDuring && req.peer == deletion.rank && req.transferred >= deletion.longestBefore &&
			slices.Equal(c.keys[:deletion.longestBefore], deletion.prompt[:deletion.longestBefore]) &&
			!o.hasMovedAway(req.rank, req.began, deletion)
	})
}

// hasMovedAway reports whether a move deleted chunks of deletion's prompt from the given rank between since and the end
// of deletion. The executor can prevent such a delete, but not an eviction.
func (o *oracle) hasMovedAway(from *rank, since time.Time, deletion *request) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		return req.rank == from && req.deleted && req.prompt[0] == deletion.prompt[0] &&
			!req.ended.Before(since) && !req.ended.After(deletion.ended)
	})
}

// checkCleared checks that a request has cleared no more than its command asks for.
func (o *oracle) checkCleared(c *simCommand, req *request) {
	for location, keys := range req.cleared {
		isWithinPrompt := !c.clearsPrompt() || len(without(keys, c.keys)) == 0
		o.check(c.Kind == registry.CommandClear && location == c.Source.Location && isWithinPrompt, "no loss",
			"%s cleared %d in %s", c, keys, location)
		o.cover(len(keys) > 0 && c.clearsPrompt(), "a prompt is cleared")
		o.cover(len(keys) > 0 && c.clearsLocation() && location == disk, "a disk is cleared")
	}
	if !c.clearsWithPlugin() || c.event.State != registry.EventDone {
		return
	}
	o.check(req.rank.clears, "truth", "%s is done, although the engine cannot do that", c)
	o.cover(c.clearsPrompt() && req.tokens > 0 && c.warns("they are pinned"), "a cleared prompt is still listed")
}

// checkMovesDuringClear checks that no move deletes a prompt from its source while an earlier clear, which then
// removes the copy, is open for its destination.
func (o *oracle) checkMovesDuringClear(clear *simCommand) {
	if clear.Kind != registry.CommandClear {
		return
	}
	for _, move := range o.commands {
		isOvertaking := move.Dest.Instance == clear.Source.Instance && len(move.requests) > 0 &&
			clear.accepted.Before(move.accepted) && clear.ended.After(move.decided)
		if !isOvertaking {
			continue
		}
		o.cover(clear.clearsPrompt() && move.warns("about to be cleared"), "a move gives way to the clear of a prompt")
		for _, req := range move.requests {
			for _, later := range clear.requestsTo(req.peer) {
				hasLostCopy := later.ended.After(move.requests[0].asked) &&
					len(without(move.keys, later.cleared[cpu])) < len(move.keys)
				o.check(!req.deleted || !hasLostCopy, "no loss", "%s deleted what %s then cleared", move, clear)
			}
		}
	}
}

// wasOnPeer reports whether each of the first chunks of a transfer was on its destination, or listed there, at some
// time during the move. The index cannot tell how it got there, or that its eviction is on the way.
func (c *simCommand) wasOnPeer(req *request, chunks int) bool {
	view, peer := c.views[req.rank], req.peer
	admitted := peer.keysWithin(peer.engine.admissions, c.decided, c.ended.Add(time.Microsecond)) // It is rounded down.
	return len(without(c.keys[:chunks], slices.Concat(view.onPeer, view.inMemory[peer], admitted))) == 0
}

// lostOnPeer returns the chunks of which the destination of a transfer had lost an event when the move ended.
func (c *simCommand) lostOnPeer(req *request) []registry.Key {
	return req.peer.keysWithin(req.peer.engine.lostEvents, req.peer.started, c.ended)
}

// hasReasonToDoubt reports whether a move warns that it cannot confirm a transfer, and has a reason: the destination
// has lost events, or the index did not list the prompt on the source, so that its keys may be unknown.
func (c *simCommand) hasReasonToDoubt(req *request) bool {
	hasReason := len(c.lostOnPeer(req)) > 0 || c.views[req.rank].prefix == 0
	return c.warns("cannot confirm") && hasReason
}

// hasBlindConfirmation reports whether the keys of a transfer were unknown, so that any new chunk on the destination
// could confirm it, and there was one.
func (c *simCommand) hasBlindConfirmation(req *request) bool {
	return c.views[req.rank].prefix == 0 && c.event.Confirmed != registry.MoveConfirmed &&
		len(req.peer.keysWithin(req.peer.engine.admissions, c.decided, c.ended.Add(time.Microsecond))) > 0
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
	hasFailedCheck := ev.Cause == string(CauseUnreachable) && len(ev.Workers) == 0
	claimsUnsent := ev.Cause == string(CauseUnsent) || hasFailedCheck ||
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
		isIgnored := req.tokens == 0 && ev.NumTokens > 0 && req.looksEmpty
		if all[0] != req || o.excuse(isIgnored, rankLooksEmpty) {
			continue
		}
		tokens := req.tokens
		if c.clearsWithPlugin() { // Its ranks may differ, and the largest count is reported.
			for _, other := range c.requests {
				tokens = max(tokens, other.tokens)
			}
		}
		o.check(tokens == ev.NumTokens, "truth", "%s reports %d tokens instead of %d", c, ev.NumTokens, tokens)
		if c.Kind == registry.CommandMove && req.tokens > 0 {
			// An unmodified engine may evict the chunks that it has skipped, and a request may then store them again.
			hasEvicted := !req.peer.engine.plugin && len(req.received) > 0 && len(req.received) < req.found
			hasArrived := int64(req.transferred*simChunk) == ev.NumTokens
			isUnconfirmable := c.hasReasonToDoubt(req) || c.hasBlindConfirmation(req)
			o.check(hasArrived || o.excuse(hasEvicted, prefixEvicted) ||
				o.excuse(req.wasLost && isUnconfirmable, unconfirmedLoss) ||
				o.excuse(req.wasLost && c.wasOnPeer(req, req.sent), staleConfirmation),
				"truth", "%s is done, but has not arrived", c)
			last := all[len(all)-1]
			o.check(last.deleted == (!*c.Copy && !c.warns("keeps the prompt")) || last.found == 0, "truth",
				"%s misreports whether the source keeps the prompt", c)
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
	o.check(req.rank.engine.name == c.Source.Instance, "no harm", "%s reached %s", c, req.rank.engine.name)
	o.checkDeadline(c, req)

	switch req.harm {
	case "":
		return
	case harmNoMemory:
		view, unforeseen := c.views[req.rank], o.countUnforeseenChunks(req.culprit, req)
		if o.excuse(!view.isChecked[req.culprit] || view.isLossy, cacheUnchecked) ||
			o.excuse(unforeseen > 0 && unforeseen+req.pinnedPages >= req.missingPages, indexBehind) ||
			o.excuse(req.pinnedPages >= req.missingPages, pinsFillCache) {
			return
		}
	case harmFirstContact:
		wasAlive := req.culprit.died.IsZero() || req.culprit.died.After(c.requests[0].asked.Add(-justNow))
		// An engine also passes the check while any of its ranks is out of memory.
		hasPassed := o.hasPassedCheck(c) || o.wasStuck(req.culprit.engine, c.checkedAt(), c.decided)
		if o.excuse(req.culprit.stuck && wasAlive, destinationStuck) ||
			o.excuse(wasAlive && hasPassed, failureAfterCheck) {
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

// countUnforeseenChunks returns how much room on a worker the moves, up to the one that found no memory, have taken for
// chunks that the index did not list on their source, or about which it was wrong in a CPU cache.
func (o *oracle) countUnforeseenChunks(r *rank, harmful *request) (n int) {
	for _, req := range o.requests {
		isElsewhere := req.rank != r && req.peer != r
		if req.peer == nil || isElsewhere || req.began.After(harmful.blamed) {
			continue
		}
		c := o.commandOf[req]
		view := c.views[req.rank]
		n += max(req.found-view.prefix, 0)
		switch isDelete := c.requestsTo(req.rank)[0] != req; {
		case req.rank == r:
			n += len(without(req.reloaded, view.inMemory[r]))
		case isDelete:
			n += len(req.received)
		default:
			n += len(req.received) - len(without(req.received, view.inMemory[r]))
		}
	}
	return n
}

// checkStatus checks that status names only engines that have not responded, and keeps naming them while they hang. An
// engine whose ports are closed is reported as suspect instead, which the simulation does not cover.
func (o *oracle) checkStatus(i int) {
	now := o.statuses[i]
	for name, isUrgent := range now.named {
		o.seen["status names an engine"] = true
		isGuilty := slices.ContainsFunc(o.commands, func(c *simCommand) bool {
			isInvolved := c.Source.Instance == name || c.Dest.Instance == name
			return isInvolved && c.err != nil && !c.accepted.IsZero() && !c.ended.After(now.at) &&
				!c.wasRefusedByPort() && o.wasSilent(name, c.submitted, c.ended, justNow/10)
		})
		o.check(isGuilty || !isUrgent, "status", "after %s, status names the healthy %s", now.after.EventID, name)
	}
	for _, earlier := range o.statuses[:i+1] {
		c := earlier.after
		source, dest := o.fleet.engines[c.Source.Instance], o.fleet.engines[c.Dest.Instance]
		isSourceHung := source.failedThroughout(c.submitted, now.at)
		_, namesSource := now.named[source.name]
		_, namesDest := now.named[c.Dest.Instance]
		switch {
		case c.event.State == registry.EventTimedOut && isSourceHung && c.requests[0].began.IsZero():
			o.check(namesSource || namesDest || o.hasResponded(source, c.ended, now.at), "status",
				"after %s, status omits %s, on which %s timed out", now.after.EventID, source.name, c.EventID)
		case dest == nil || !dest.failedThroughout(c.submitted, now.at) || o.hasResponded(dest, c.ended, now.at):
		case c.event.Cause == string(CauseWorkerError) && c.requests[0].peerSilent,
			strings.Contains(c.event.Detail, "has been silent") && c.deadline()/2 > time.Second:
			o.check(namesDest, "status", "after %s, status omits %s, for which %s waited",
				now.after.EventID, dest.name, c.EventID)
		}
	}
}

// wasRefusedByPort reports whether a command has failed only because the ports of one of its engines were closed.
func (c *simCommand) wasRefusedByPort() bool {
	isOther := func(fault string) bool { return !strings.HasSuffix(fault, "connection refused") }
	return !slices.ContainsFunc(strings.Split(c.event.Detail, "; "), isOther)
}

// hasResponded reports whether the executor has had a response from an engine between two times, or one that shows a
// transfer to it. An engine that has run out of memory still responds on some ranks or ports.
func (o *oracle) hasResponded(e *engine, from, to time.Time) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		c := o.commandOf[req]
		showsTransfer := req.transferred > 0 && req.peer.engine == e
		isFromEngine := req.rank.engine == e || showsTransfer
		hasRecentCommand := c != nil && c.ended.After(from)
		isRecent := req.ended.After(from) || hasRecentCommand
		return isFromEngine && req.answered && !req.ended.After(to) && isRecent
	})
}
