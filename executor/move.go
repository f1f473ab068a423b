package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// move is an operation that copies a prompt from its source to its destination and then, unless only a copy was
// requested, deletes it on the source. All messages go to the source's workers, each of which transfers its chunks
// directly to the destination's worker of the same rank.
//
// LMCache's own move deletes the chunks even if the transfer fails. The executor therefore sends a copy first, waits
// until the index lists the chunks on the destination, and only then tells the source to delete them.
//
// This file follows the nine steps under "One move" in DESIGN.md. A call that is marked "unmodified" matters only if
// an engine lacks the plugin.
//
// All steps after the wait in the queue share the command's deadline. Within it, a move waits up to arrivalTimeout
// (10 s, or longer while the destination is slow) for the copy to appear in the index, and up to eventLag (2 s) for the
// source's evictions.
type move struct {
	*operation

	transfers []rankTransfer // what the index said about each rank before anything was sent
	running   *runningMove   // what concurrent moves know of this one
	facts     moveFacts
	plan      movePlan

	copies    []workerResult // the responses to the first message
	deletions []workerResult // the responses to the second

	// marks records the chunks that this move makes unevictable, because an unmodified engine never evicts a chunk that
	// it has sent or received.
	marks []movedChunks
}

var _ lifecycle.QueuedTask = (*move)(nil)

func newMove(op *operation) *move {
	op.dest = &destination{op: op}
	m := &move{operation: op}
	m.prepareCompressionCheck()
	return m
}

// Plan is step 1. It pairs the workers of both engines, and refuses an impossible move before anything is logged, so
// that its event ID stays unused.
func (m *move) Plan() error {
	if err := m.operation.Plan(); err != nil {
		return err
	}
	if instance := m.compressedInstance(); instance != "" {
		return planErrorf(string(CauseCompressed), "%s", explainCompressed(instance))
	}
	return nil
}

// Execute runs the other steps, and returns the entry "finished", which lifecycle commits.
func (m *move) Execute(execution *lifecycle.Execution) (registry.EventFinish, error) {
	m.execution = execution

	// Steps 2 and 3: wait behind the source's earlier commands, and then check that the destination responds, because
	// the source would otherwise wait for it. An unmodified source is watched for requests in between.
	if err := m.awaitTurn(); err != nil {
		return m.failBeforeTurn(err)
	}
	// Steps 4 to 8 are in run. takeTurn then checks the outcome against the index, and leaves the queue (step 9).
	return m.takeTurn(m.run)
}

// run is the work of a move whose turn has come.
func (m *move) run(ctx context.Context) registry.EventFinish {
	// Step 4: read the index, and decide which messages to send.
	m.transfers = m.readTransfers()
	m.running = m.describeRunning()
	taken := m.executor.moves.add(m.running) // the CPU cache space that other running moves need on these workers
	defer m.executor.moves.remove(m.running)
	m.decide(taken)
	switch m.plan.strategy {
	case refuse:
		return failure(m.plan.cause, "move: nothing was sent, because "+m.plan.reason)
	case sendNothing:
		return m.skipTransfer() // unmodified
	}

	// Step 5: commit the entry "running". From now on, no leader sends this move again.
	m.addCaveats() // warnings about the move's side effects
	m.markMoved()  // unmodified
	err := m.begin()
	if err != nil && !errors.Is(err, lifecycle.ErrEffectsRejected) { // The limit on marks does not stop a move.
		return m.failUnrecorded(err)
	}

	// Step 6: tell the source to copy the prompt.
	f := m.sendCopy(ctx)

	// A prompt is tooShort if it has no full chunk, so the index cannot confirm its arrival.
	if f.NumTokens > 0 && m.facts.tooShort {
		m.reportShortMove()
	} else if f.NumTokens > 0 {
		// Step 7: wait until the destination's cache events have added the chunks to the index.
		arrival := m.awaitArrival(ctx, &f)

		// Step 8: tell the source to delete its chunks if that is safe, and wait for those evictions.
		if f.State == registry.EventDone && m.command.deletes() {
			m.deleteOnSource(ctx, arrival, &f)
		}
	}

	m.settleMarks(ctx) // unmodified
	return f
}

// decide is step 4. With the plugin on both engines, decideMove chooses copyAndDelete for a move and copyOnly for a
// copy. A prompt that is too short to be confirmed is moved with one message. taken is from runningMoves.add.
func (m *move) decide(taken map[registry.WorkerRef]takenRoom) {
	m.facts = m.readFacts(taken)
	m.plan = decideMove(m.facts)
	m.pinOwner = m.readPinOwner()
	threat, harm := m.threatToCopy(), m.harmOfDelete()
	switch {
	case m.plan.strategy == refuse:
	case m.plan.strategy == copyOnly, m.plan.strategy == sendNothing:
		if threat != "" {
			m.warnf("instance %q may lose the prompt again, because %s", m.command.Dest.Instance, threat)
		}
	case harm != "":
		m.plan.keepOnSource(harm) // unmodified
	case m.facts.tooShort:
	case threat != "":
		m.plan.keepOnSource(threat)
	case m.plan.strategy == oneMove:
		m.beginUnconfirmedDelete() // unmodified
	}
}

// addCaveats adds the warnings of the messages that the move will send, which may be only a copy.
func (m *move) addCaveats() {
	planned := *m.command
	planned.Copy = new(m.plan.strategy == copyOnly)
	m.effects.Warnings = append(m.effects.Warnings, planned.caveats(pluginsOf(m.command, m.tasks))...)
}

// threatToCopy returns why an earlier command may remove the prompt from the destination again, or "". A move does not
// wait in the destination's queues, so it can overtake a clear that was accepted first.
func (m *move) threatToCopy() string {
	switch {
	case m.command.hasPartner() && m.executor.queues.hasClear(m.tasks[0].partner.WorkerRef):
		return "the destination is about to be cleared"
	case m.dest.isUnanswered():
		return "the destination may still execute a command that has timed out"
	}
	return ""
}

// sendCopy is step 6. It sends the first message, and returns the outcome of the move so far.
func (m *move) sendCopy(ctx context.Context) registry.EventFinish {
	isKept := m.command.deletes() && m.plan.strategy == copyOnly
	switch {
	case m.facts.tooShort && isKept:
		m.copies = m.sendAll(ctx, m.messages(m.command.Source.Location, m.prompt, isKept))
	case m.facts.tooShort:
		m.copies = m.sendAll(ctx, m.tasks) // the request as the client made it
	default:
		keep := m.plan.strategy != oneMove
		tasks := m.messages(m.readLocation(), m.prompt, keep) // With the plugin, that is the command's location.
		m.copies = m.sendTransfers(ctx, tasks)
	}
	if !slices.ContainsFunc(m.copies, mayHaveTransferred) {
		m.effects.Warnings = nil // They describe a transfer.
	}
	f := finishOf(m.command, m.copies)
	if f.NumTokens > 0 && !m.facts.tooShort {
		m.warnIfIncomplete(f.NumTokens)
	}
	return f
}

// mayHaveTransferred reports whether a worker may have begun a transfer. Even one that fails keeps its memory.
func mayHaveTransferred(r workerResult) bool {
	hasFailedAfterSending := r.cause != "" && r.cause != CauseUnreachable && r.cause != CauseFenced
	return r.NumTokens > 0 || hasFailedAfterSending
}

// warnIfIncomplete adds a warning if the source has sent fewer tokens than the index listed there.
func (m *move) warnIfIncomplete(sent int64) {
	first := m.transfers[0]
	if listed := m.listedTokens(first); sent < listed && first.sourceKnown {
		m.warnf("instance %q sent only %d of the %d tokens that the index listed there: it lacked the memory "+
			"to load the rest, or has evicted them", m.command.Source.Instance, sent, listed)
	}
}

// awaitArrival is step 7. It adds the evidence of the copy to f, or else warns that there is none.
//
// The arrival is doubtful if the index has lost events of the destination or the prompt's keys are unknown. It is
// postponed if the destination was still executing a command when the wait ended, and so could not send its events.
func (m *move) awaitArrival(ctx context.Context, f *registry.EventFinish) *arrival {
	// A destination with the plugin makes a transfer fail unless it has stored the chunks, so only a delete depends on
	// its report. The registry can confirm a copy later.
	needsReport := m.command.deletes() || !m.facts.destPlugin
	a := newArrival(m, *f)
	a.await(ctx, needsReport)
	isConfirmedLater := a.verdict == missing && !needsReport && a.isPostponed

	dest := m.command.Dest.Instance
	switch {
	case a.verdict == confirmed, isConfirmedLater:
		f.Confirm = a.confirmation()
	case a.verdict == restarted:
		m.failUndelivered(f, "restarted or left while the chunks were on their way", "")
	case a.verdict == doubtful:
		m.warnf("the index cannot confirm that instance %q has the prompt: %s", dest, a.doubt())
	case m.facts.destPlugin:
		m.warnf("instance %q has stored the prompt, but the index does not list it there: the engine is not "+
			"responding, has evicted it again, or cannot reach a replica", dest)
	default:
		m.failNotArrived(f) // unmodified
	}
	return a
}

// failUndelivered fails a move whose destination may lack the chunks, although the source has reported success.
// problem says what the destination has done.
func (m *move) failUndelivered(f *registry.EventFinish, problem, advice string) {
	fate := "keeps them"
	if m.plan.strategy == oneMove {
		fate = "has deleted them"
	}
	f.NumTokens = 0
	f.State = registry.EventFailed
	f.Cause = string(CauseNotArrived)
	f.Detail = fmt.Sprintf("move: instance %q %s, and %q %s%s",
		m.command.Dest.Instance, problem, m.command.Source.Instance, fate, advice)
}

// reportShortMove says what has become of a prompt that is tooShort on the source.
func (m *move) reportShortMove() {
	switch {
	case !m.command.deletes():
	case m.plan.strategy == oneMove:
		m.reportPins(m.copies)
	default:
		m.warnOfKept(m.plan.reason)
	}
}

func (m *move) warnOfKept(reason string) {
	m.warnf("instance %q keeps the prompt, because %s", m.command.Source.Instance, reason)
}

// deleteOnSource is step 8. The source keeps the prompt, and the move succeeds with a warning, if the copy is
// unconfirmed or incomplete, or if a concurrent move relies on the source's chunks.
func (m *move) deleteOnSource(ctx context.Context, a *arrival, f *registry.EventFinish) {
	if m.plan.strategy == copyAndDelete && m.isServing() { // unmodified; it has begun to serve since step 4
		m.plan.keepOnSource(reasonServing)
	}
	facts := m.readTransferFacts(a.verdict, *f)
	needsMessage := m.plan.strategy == copyAndDelete
	if needsMessage {
		mayDelete := m.executor.moves.beginDelete(m.running)
		facts.crossed = !mayDelete
	}
	if reason := reasonToKeep(facts); reason != "" {
		m.effects.Remaining = m.countOnSource(a.keys())
		m.warnOfKept(reason)
		return
	}
	if needsMessage {
		m.sendDelete(ctx, f)
	}
	pinnedTokens := m.reportPins(m.deleteResults())
	if f.State == registry.EventDone {
		m.awaitDelete(ctx, a.keys(), pinnedTokens)
		m.warnOfOtherLocations(!m.chunks.known())
	}
}

// deleteResults returns the responses to the message that has deleted the source's chunks, if there was one.
func (m *move) deleteResults() []workerResult {
	if m.plan.strategy == oneMove {
		return m.copies
	}
	return m.deletions
}

// sendDelete sends the second message, and makes the move partial if that fails. LMCache has no command that deletes
// one prompt, so this is a move that transfers nothing, because the destination skips the chunks that it has.
func (m *move) sendDelete(ctx context.Context, f *registry.EventFinish) {
	c := m.command
	if err := cmp.Or(m.execution.CheckDeletes(), m.checkPlan()); err != nil {
		f.Detail = err.Error()
	} else {
		const keep = false
		copied := m.prompt.Prefix(int(f.NumTokens))
		tasks := m.messages(c.Source.Location, copied, keep)
		if pluginsOf(c, tasks).source {
			digest := m.promptDigest()
			for _, t := range tasks {
				t.msg.(*lmcache.MoveWorkerMsg).PromptDigest = digest
			}
		}
		m.deletions = m.sendAll(ctx, tasks)
		deleted := finishOf(c, m.deletions)
		f.Workers = deleted.Workers
		f.Detail = deleted.Detail
	}
	if f.Detail != "" {
		f.State = registry.EventPartial
		f.Cause = string(CausePartial)
		f.NumTokens = 0
		f.Detail = fmt.Sprintf("the chunks were copied to instance %q, but %q may still have them: %s",
			c.Dest.Instance, c.Source.Instance, f.Detail)
	}
}

// awaitDelete waits for the source's evictions, and reports the chunks that it still has. It expects none within the
// first pinnedTokens tokens.
func (m *move) awaitDelete(ctx context.Context, keys []registry.Key, pinnedTokens int64) {
	if !m.chunks.known() {
		var deleted registry.EventFinish
		for _, r := range m.deleteResults() {
			deleted.Workers = append(deleted.Workers, registry.WorkerOutcome{NumTokens: r.NumTokens - r.pinnedTokens})
		}
		m.awaitEvictions(ctx, &deleted)
		return
	}
	unpinned := without(keys, m.chunks.within(pinnedTokens))
	isGone := m.awaitIndex(ctx, eventLag, func() bool { return !m.anyOnSource(unpinned) })
	if !isGone || pinnedTokens > 0 {
		m.effects.Remaining = m.countOnSource(keys)
	}
	if !isGone {
		m.warnf("the index still lists %d of the prompt's chunks on instance %q, where requests may be using them%s",
			m.effects.Remaining, m.command.Source.Instance, lateEvictions)
	}
}

// messages returns a task for each rank, which transfers a prompt from a location of the source, and deletes it there
// unless keep is set.
func (m *move) messages(from string, prompt *lmcache.EncodedTokens, keep bool) []task {
	tasks := slices.Clone(m.tasks)
	for i, t := range m.tasks {
		msg := *t.msg.(*lmcache.MoveWorkerMsg)
		msg.WorkerEventID = "Move" + newWorkerEventID(t.worker.Worker)
		msg.OldPosition = from
		msg.Tokens = new([]lmcache.Token)
		msg.Copy = &keep
		tasks[i].msg = &msg
		tasks[i].prompt = prompt
	}
	return tasks
}
