package executor

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/lmcache"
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
	lossByOneMove:     5,
	prefixGrows:       6,
	copyDuringDelete:  1,
	destinationEvicts: 5,
	staleConfirmation: 85,
	unconfirmedLoss:   11,
	rankLooksEmpty:    18,
	prefixEvicted:     55,
	cacheUnchecked:    45,
	indexBehind:       55,
	pinsFillCache:     3,
	failureAfterCheck: 50,
	sourceGivesUp:     35,
	arrivalUnreported: 32,
	destinationStuck:  32,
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
	"outcome: engine_serving", "a serving source keeps the prompt", "a command waits until its engine is idle",
	"a late request is rejected", "a command ends its prompt's pin", "a command spares another pin",
	"a command passes a slow engine during a shutdown", "a short command prolongs a shutdown",
}

// oracle judges a finished simulation.
type oracle struct {
	*simulation
	violations []violation     // the first of each rule
	seen       map[string]bool // the violations, exceptions and situations that have occurred
}

func (s *simulation) judge() *oracle {
	o := &oracle{simulation: s, seen: map[string]bool{}}
	for _, c := range s.commands {
		if c.accepted.IsZero() {
			o.check(len(c.requests) == 0, "truth", "%s was refused, but sent", c)
			o.check(!errors.Is(c.err, lifecycle.ErrBusy), "progress", "%s was refused: %v", c, c.err)
			continue
		}
		o.seen["outcome: "+cmp.Or(fault.Code(&c.event), "done")] = true
		o.cover(c.sharesCommit, "two commits suffice")
		o.cover(c.warns(reasonCrossed), "a move gives way to another move")
		o.checkOrder(c)
		o.checkOutcome(c)
		o.checkMovesDuringClear(c)
		o.checkIsolation(c)
		o.checkShutdowns(c)
		o.checkHandover(c)
		o.checkProgress(c)
		o.checkServing(c)
		o.checkPins(c)
		for _, req := range c.requests {
			o.checkLoss(c, req)
			o.checkHarm(c, req)
			o.checkCleared(c, req)
			o.checkFence(c, req)
		}
	}
	for i := range s.statuses {
		o.checkStatus(i)
	}
	return o
}

// check records a violation of a rule unless the condition holds.
func (o *oracle) check(holds bool, rule, format string, args ...any) {
	if name := "violation: " + rule; !holds && !o.seen[name] {
		o.seen[name] = true
		o.violations = append(o.violations, violation{rule, fmt.Sprintf(format, args...)})
	}
}

// excuse reports whether an exception applies, and if so, counts it toward its ceiling.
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
				if first.rank.engine == second.rank.engine {
					o.check(first.arrived.Before(second.arrived), "order", "%s was sent before %s", c, earlier)
				}
				if first.rank == second.rank && !second.began.IsZero() {
					o.cover(!first.answered, "a command follows an unanswered one")
					o.check(first.began.Before(second.began), "order", "%s took effect before %s", c, earlier)
				}
			}
		}
	}
}

// checkFence checks that only engines with the plugin get more than LMCache's fields, and that they reject only a
// request whose term has ended.
func (o *oracle) checkFence(c *simCommand, req *request) {
	hasPlugin := req.rank.engine.plugin
	o.check((req.fence.Instance != "") == hasPlugin && (req.fence.Term != noTerm) == hasPlugin, "no harm",
		"%s has the fence %+v", c, req.fence)
	if m, isMove := req.msg.(*lmcache.MoveWorkerMsg); isMove && !hasPlugin {
		o.check(m.DestInstance == "" && m.PromptDigest == "", "no harm", "%s has fields that LMCache lacks", c)
	}
	if !req.rejected.IsZero() { // Its command was interrupted, or had timed out before.
		term := int(req.fence.Term)
		hasTermEnded := term <= len(o.elections) && req.rejected.After(o.elections[term-1].from)
		o.check(hasTermEnded && !req.answered, "progress", "%s was rejected in its term", c)
		o.seen["a late request is rejected"] = true
	}
	o.cover(req.isMisdirected, "another engine rejects a transfer")
}

// checkPins checks that a successful command says what the plugin has done about pins.
func (o *oracle) checkPins(c *simCommand) {
	if c.event.State != registry.EventDone || !o.fleet.engines[c.Source.Instance].plugin {
		return
	}
	hasEnded := slices.ContainsFunc(c.requests, func(req *request) bool { return req.endedPin })
	hasSpared := slices.ContainsFunc(c.requests, func(req *request) bool { return req.pinnedChunks > 0 })
	o.cover(hasEnded, "a command ends its prompt's pin")
	o.cover(hasSpared, "a command spares another pin")
	o.check(c.warns("has ended") == hasEnded && c.warns("another pin covers") == hasSpared, "truth",
		"%s misreports its effect on pins", c)
}

// checkLoss checks that a move's delete has not shortened the longest prefix of its prompt that the fleet holds.
func (o *oracle) checkLoss(c *simCommand, req *request) {
	if !req.deleted {
		return
	}
	o.seen["a move deletes"] = true
	o.check(req.longestAfter >= req.longestBefore || o.excuseLoss(c, req), "no loss",
		"%s shortened the longest prefix from %d chunks to %d", c, req.longestBefore, req.longestAfter)
}

// excuseLoss reports whether an exception allows a delete to shorten the longest prefix.
func (o *oracle) excuseLoss(c *simCommand, deletion *request) bool {
	transfer := c.requestsTo(deletion.rank)[0]
	isOneMove := transfer == deletion && !deletion.rank.engine.plugin && c.Source.Location == disk

	// The source may gain chunks after the transfer, and lose them in the delete, because a rank that had less to send
	// than the others deletes as much as they do. The chunks that it has sent, or that the index listed, must survive.
	keepsSent := deletion.longestAfter >= transfer.found
	keepsListed := deletion.indexed <= transfer.found || deletion.indexed <= min(deletion.found, deletion.longestAfter)
	losesOnlyNewChunks := keepsSent && keepsListed
	hasGrown := deletion.lastServed.After(transfer.began) && deletion.longestBefore > transfer.found

	wasOnPeer := func() bool { return c.wasOnPeer(transfer, transfer.found) }
	wasEvicted := deletion.peerDropped && !o.hasMovedAway(deletion.peer, transfer.began, deletion)

	return o.excuse(isOneMove, lossByOneMove) ||
		o.excuse(losesOnlyNewChunks && hasGrown, prefixGrows) ||
		o.excuse(losesOnlyNewChunks && o.hasCopyDuring(deletion), copyDuringDelete) ||
		o.excuse(transfer.wasLost && wasOnPeer(), staleConfirmation) ||
		o.excuse(transfer.wasLost && c.hasBlindConfirmation(transfer), unconfirmedLoss) ||
		o.excuse(!transfer.wasLost && wasEvicted && wasOnPeer(), destinationEvicts)
}

// hasCopyDuring reports whether another rank sent the longest prefix to a rank during its delete, and no move removed
// that prefix from the sender meanwhile.
func (o *oracle) hasCopyDuring(deletion *request) bool {
	return slices.ContainsFunc(o.requests, func(req *request) bool {
		c := o.commandOf[req]
		isDuring := req.began.After(deletion.arrived) && req.began.Before(deletion.ended)
		if c == nil || !isDuring || req.peer != deletion.rank {
			return false
		}

		longest := deletion.longestBefore
		hasSentLongest := req.transferred >= longest && slices.Equal(c.keys[:longest], deletion.prompt[:longest])
		return hasSentLongest && !o.hasMovedAway(req.rank, req.began, deletion)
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
	o.check(req.rank.engine.plugin, "truth", "%s is done, although the engine cannot do that", c)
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
				hasClearedPrompt := len(without(move.keys, later.cleared[cpu])) < len(move.keys)
				hasLostCopy := hasClearedPrompt && later.ended.After(move.requests[0].asked)
				o.check(!req.deleted || !hasLostCopy, "no loss", "%s deleted what %s then cleared", move, clear)
			}
		}
	}
}

// wasOnPeer reports whether each of the first chunks of a transfer was on its destination, or listed there, at some
// time during the move. The index cannot tell how it got there, or that its eviction is on the way.
func (c *simCommand) wasOnPeer(req *request, chunks int) bool {
	view := c.views[req.rank]
	everOnPeer := slices.Concat(view.onPeer, view.inMemory[req.peer], c.admittedOnPeer(req))
	return len(without(c.keys[:chunks], everOnPeer)) == 0
}

// admittedOnPeer returns the chunks that the destination of a transfer has stored or reported during the move.
func (c *simCommand) admittedOnPeer(req *request) []registry.Key {
	ended := c.ended.Add(time.Microsecond) // The record rounds it down.
	return req.peer.keysWithin(req.peer.engine.admissions, c.decided, ended)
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
	wereKeysUnknown := c.views[req.rank].prefix == 0 && c.event.Confirmed != registry.MoveConfirmed
	return wereKeysUnknown && len(c.admittedOnPeer(req)) > 0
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
	hasFailedCheck := fault.Code(&ev) == string(CauseUnreachable) && len(ev.Workers) == 0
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

		// Only a rank's first request counts toward the reported tokens.
		isFirst := c.requestsTo(req.rank)[0] == req
		isIgnored := req.tokens == 0 && ev.NumTokens > 0 && req.looksEmpty
		if !isFirst || o.excuse(isIgnored, rankLooksEmpty) {
			continue
		}
		tokens := req.tokens
		if c.clearsWithPlugin() || c.Kind == registry.CommandUnpin { // The largest count of any rank is reported.
			for _, other := range c.requests {
				tokens = max(tokens, other.tokens)
			}
		}
		if c.Kind == registry.CommandCompress { // Pinned chunks do not count.
			for _, other := range c.requests {
				tokens = min(tokens, req.tokens-int64(other.pinnedChunks*simChunk))
			}
		}
		o.check(tokens == ev.NumTokens, "truth", "%s reports %d tokens instead of %d", c, ev.NumTokens, tokens)
		if c.Kind == registry.CommandMove && req.tokens > 0 {
			o.checkSuccessfulMove(c, req)
		}
	}
}

// checkSuccessfulMove checks that the chunks of a rank's transfer have arrived, and that the move's record says
// correctly whether the source keeps them.
func (o *oracle) checkSuccessfulMove(c *simCommand, transfer *request) {
	hasArrived := int64(transfer.transferred*simChunk) == c.event.NumTokens
	// An unmodified engine may evict the chunks that it has skipped, and a request may then store them again.
	hasSkippedSome := len(transfer.received) > 0 && len(transfer.received) < transfer.found
	mayHaveEvicted := hasSkippedSome && !transfer.peer.engine.plugin
	isUnconfirmable := c.hasReasonToDoubt(transfer) || c.hasBlindConfirmation(transfer)
	isAcceptable := hasArrived ||
		o.excuse(mayHaveEvicted, prefixEvicted) ||
		o.excuse(transfer.wasLost && isUnconfirmable, unconfirmedLoss) ||
		o.excuse(transfer.wasLost && c.wasOnPeer(transfer, transfer.sent), staleConfirmation)
	o.check(isAcceptable, "truth", "%s is done, but has not arrived", c)
	o.check(transfer.peer.engine.name == c.Dest.Instance, "truth", "%s is done, but went to another engine", c)

	requests := c.requestsTo(transfer.rank)
	last := requests[len(requests)-1]
	claimsDelete := !*c.Copy && !c.warns("keeps the prompt")
	o.check(last.deleted == claimsDelete || last.found == 0, "truth",
		"%s misreports whether the source keeps the prompt", c)
}

// checkHarm checks that a request was sent once, to the right engine and in time, and that it has harmed no engine.
func (o *oracle) checkHarm(c *simCommand, req *request) {
	var copies, others int // A move may send one of each.
	for _, other := range c.requestsTo(req.rank) {
		if m, isMove := other.msg.(*lmcache.MoveWorkerMsg); isMove && *m.Copy {
			copies++
		} else {
			others++
		}
	}
	o.check(copies <= 1 && others <= 1, "no harm", "%s was sent twice", c)
	o.check(req.rank.engine.name == c.Source.Instance, "no harm", "%s reached %s", c, req.rank.engine.name)
	o.checkDeadline(c, req)

	switch req.harm {
	case "":
		return
	case harmNoMemory:
		view := c.views[req.rank]
		unforeseen := o.countUnforeseenChunks(req.culprit, req)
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

// countUnforeseenChunks returns how many chunks of a worker's CPU cache went to moves without the executor knowing,
// because the index was behind. It counts the moves up to harmful, which found no memory.
func (o *oracle) countUnforeseenChunks(r *rank, harmful *request) (n int) {
	for _, req := range o.requests {
		isElsewhere := req.rank != r && req.peer != r
		if req.peer == nil || isElsewhere || req.began.After(harmful.blamed) {
			continue
		}
		c := o.commandOf[req]
		view := c.views[req.rank]
		n += max(req.found-view.prefix, 0) // The source had more chunks than the index listed.
		switch isDelete := c.requestsTo(req.rank)[0] != req; {
		case req.rank == r: // It has loaded chunks again that the index did not list in its memory.
			n += len(without(req.reloaded, view.inMemory[r]))
		case isDelete: // A delete is expected to transfer nothing.
			n += len(req.received)
		default: // It has received chunks that the index already listed there.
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
			hasFailed := c.err != nil && !c.accepted.IsZero() && !c.ended.After(now.at)
			if !isInvolved || !hasFailed || c.wasRejectedByPort() {
				return false
			}
			return o.wasSilent(name, c.submitted, c.ended, justNow/10)
		})
		o.check(isGuilty || !isUrgent, "status", "after %s, status names the healthy %s", now.after.EventID, name)
	}
	for _, earlier := range o.statuses[:i+1] {
		o.checkHungEnginesAreNamed(now, earlier.after)
	}
}

// checkHungEnginesAreNamed checks that a status names the engine on which an earlier command has timed out, if
// that engine has hung ever since.
func (o *oracle) checkHungEnginesAreNamed(now statusSample, c *simCommand) {
	source, dest := o.fleet.engines[c.Source.Instance], o.fleet.engines[c.Dest.Instance]
	_, namesSource := now.named[source.name]
	_, namesDest := now.named[c.Dest.Instance]

	isSourceHung := source.failedThroughout(c.submitted, now.at)
	if c.event.State == registry.EventTimedOut && isSourceHung && c.requests[0].began.IsZero() {
		o.check(namesSource || namesDest || o.hasResponded(source, c.ended, now.at), "status",
			"after %s, status omits %s, on which %s timed out", now.after.EventID, source.name, c.EventID)
		return
	}

	isDestHung := dest != nil && dest.failedThroughout(c.submitted, now.at) && !o.hasResponded(dest, c.ended, now.at)
	if !isDestHung {
		return
	}
	hasSourceGivenUp := fault.Code(&c.event) == string(CauseWorkerError) && c.requests[0].peerSilent
	hasFailedLongCheck := strings.Contains(c.event.Detail, "has been silent") && c.deadline()/2 > time.Second
	if hasSourceGivenUp || hasFailedLongCheck {
		o.check(namesDest, "status", "after %s, status omits %s, for which %s waited",
			now.after.EventID, dest.name, c.EventID)
	}
}

// wasRejectedByPort reports whether a command has failed only because the ports of one of its engines were closed.
func (c *simCommand) wasRejectedByPort() bool {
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
