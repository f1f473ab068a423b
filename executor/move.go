package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// move runs a move or a copy. decideMove chooses its first message, and reasonToKeep decides about the second.
func (op *operation) move(ctx context.Context) registry.EventFinish {
	c, moves, transfers := op.command, &op.executor.moves, op.readTransfers()
	running := op.describeRunning(transfers)
	taken := moves.add(running)
	defer moves.remove(running)
	facts := op.readMoveFacts(transfers, taken)
	m, threat := decideMove(facts), op.threatToCopy()
	switch {
	case m.strategy == refuse:
		return failure(m.cause, "move: nothing was sent, because "+m.reason)
	case m.strategy == sendNothing:
		op.warnOf(threat)
		return op.skipMove(transfers, m.reason)
	case m.strategy == copyOnly:
		op.warnOf(threat)
	case threat != "" && !facts.tooShort:
		m.strategy, m.reason = copyOnly, threat
	case m.strategy == oneMove && !facts.tooShort:
		mayDelete := moves.beginDelete(running)
		if !mayDelete {
			m.strategy, m.reason = copyOnly, reasonCrossed
		}
	}

	from := c.Source.Location
	if m.readsCPU {
		from = cpuBackend
	}
	op.addCaveats()
	marks := op.markMoved(transfers, facts, from)
	// The limit on marks does not stop a move.
	if err := op.begin(); err != nil && !errors.Is(err, lifecycle.ErrEffectsRefused) {
		return op.failUnrecorded(err)
	}
	var results []workerResult
	if facts.tooShort {
		results = op.sendAll(ctx, op.tasks)
	} else {
		results = op.transfer(ctx, transfers, from, m.strategy != oneMove)
	}
	if m.strategy == oneMove {
		op.deletions = results
	}
	if !slices.ContainsFunc(results, mayHaveTransferred) {
		op.effects.Warnings = nil
	}
	f := finishOf(c, results)
	if f.NumTokens > 0 && !facts.tooShort {
		if held := op.listedResult(transfers[0]).NumTokens; f.NumTokens < held && transfers[0].sourceKnown {
			op.warnf("instance %q sent only %d of the %d tokens that the index listed there: it lacked the memory "+
				"to load the rest, or has evicted them", c.Source.Instance, f.NumTokens, held)
		}
		op.completeMove(ctx, m, facts, running, &f)
	}
	if from != cpuBackend && !facts.sourcePlugin {
		op.awaitLoad(ctx, results)
	}
	op.correctMovedMarks(marks, results, from)
	op.noteSpentMarks()
	return f
}

// threatToCopy returns why an earlier command may remove the prompt from the destination again, or "". A move does not
// wait in the destination's queues, so it can overtake a clear that was accepted first.
func (op *operation) threatToCopy() string {
	switch {
	case op.command.hasPartner() && op.executor.queues.hasClear(op.tasks[0].partner.WorkerRef):
		return "the destination is about to be cleared"
	case op.isPartnerUnanswered():
		return "the destination may still execute a command that has timed out"
	}
	return ""
}

// warnOf warns that the destination may lose the prompt again, unless threat is empty.
func (op *operation) warnOf(threat string) {
	if threat != "" {
		op.warnf("instance %q may lose the prompt again, because %s", op.command.Dest.Instance, threat)
	}
}

// skipMove finishes a move whose destination already has the prompt.
func (op *operation) skipMove(transfers []rankTransfer, reason string) registry.EventFinish {
	var results []workerResult
	for _, t := range transfers {
		results = append(results, op.listedResult(t))
		if op.command.deletes() {
			op.effects.Remaining = max(op.effects.Remaining, int64(len(t.chunks)))
		}
	}
	op.warnf("nothing was sent, and instance %q keeps the prompt, because %s", op.command.Source.Instance, reason)
	f := finishOf(op.command, results)
	if destHasPrompt(transfers) == yes {
		f.Confirm = newArrival(op, f).confirmation()
	}
	return f
}

// listedResult returns the result that the index predicts for a rank that gets no message.
func (op *operation) listedResult(t rankTransfer) workerResult {
	tokens := min(int64(len(t.chunks))*op.chunks.size, op.chunks.tokens)
	return workerResult{WorkerOutcome: registry.WorkerOutcome{
		WorkerRef: t.worker.WorkerRef, NumTokens: tokens, Error: timeouts.NoRequest,
	}}
}

// transfer sends the first message of a move.
func (op *operation) transfer(ctx context.Context, transfers []rankTransfer, from string, keep bool) []workerResult {
	step := slices.Clone(transfers)
	for i, t := range moveStep(op.tasks, from, op.prompt, keep) {
		step[i].task = t
	}
	return mapConcurrently(step, func(t rankTransfer) workerResult {
		if t.hangsOldEngine() {
			return op.listedResult(t)
		}
		return op.send(ctx, t.task)
	})
}

// mayHaveTransferred reports whether a worker may have begun a transfer. Even one that fails keeps its memory.
func mayHaveTransferred(r workerResult) bool {
	hasFailedAfterSending := r.cause != "" && r.cause != CauseUnreachable
	return r.NumTokens > 0 || hasFailedAfterSending
}

// completeMove waits for the destination to report a successful transfer, and then deletes the source's chunks if that
// is safe.
func (op *operation) completeMove(ctx context.Context, m movePlan, facts moveFacts, running *runningMove,
	f *registry.EventFinish) {
	c, a := op.command, newArrival(op, *f)
	// A destination with the plugin makes a transfer fail unless it has stored the chunks.
	needsReport := c.deletes() || !facts.destPlugin
	v := a.await(ctx, needsReport)
	switch {
	case v == confirmed, v == missing && !needsReport && a.isPostponed: // The registry confirms it later.
		f.Confirm = a.confirmation()
	case v == doubtful:
		op.warnf("the index cannot confirm that instance %q has the prompt: %s", c.Dest.Instance, a.doubt())
	case facts.destPlugin:
		op.warnf("instance %q has stored the prompt, but the index does not list it there: the engine is not "+
			"responding, has evicted it again, or cannot reach a replica", c.Dest.Instance)
	default:
		f.State, f.Cause, f.NumTokens = registry.EventFailed, string(CauseNotArrived), 0
		f.Detail = explainMissing(c, m.strategy == oneMove)
		return
	}

	if !c.deletes() {
		return
	}
	transfer := transferFacts{plan: m, arrival: v, sentAll: op.hasSentAll(*f), destIsOld: op.destinationIsOld()}
	if m.strategy == copyAndDelete {
		transfer.crossed = !op.executor.moves.beginDelete(running)
	}
	reason := reasonToKeep(transfer)
	if reason != "" {
		op.effects.Remaining = op.countOnSource(a.keys())
		op.warnf("instance %q keeps the prompt, because %s", c.Source.Instance, reason)
		return
	}
	if m.strategy == copyAndDelete {
		op.sendDelete(ctx, f)
	}
	op.awaitDelete(ctx, a.keys(), f)
}

// awaitLoad waits until an unmodified source has reported the chunks that it has loaded into its CPU cache, which it
// does only after its response.
func (op *operation) awaitLoad(ctx context.Context, results []workerResult) {
	op.awaitIndex(ctx, eventLag, func() bool {
		for i, r := range results {
			loaded := len(op.chunks.within(r.NumTokens))
			if r.Error == "" && op.prefixChunks(streamOf(op.tasks[i].source, cpuBackend)) < loaded {
				return false
			}
		}
		return true
	})
}

// awaitDelete waits for the source's evictions, and reports the chunks that it still has.
func (op *operation) awaitDelete(ctx context.Context, keys []registry.Key, f *registry.EventFinish) {
	if f.State != registry.EventDone {
		return
	}
	if !op.chunks.known() {
		op.awaitEvictions(ctx, f)
		return
	}
	isGone := op.awaitIndex(ctx, eventLag, func() bool { return !op.anyOnSource(keys) })
	if !isGone {
		op.effects.Remaining = op.countOnSource(keys)
		op.warnf("the index still lists %d of the prompt's chunks on instance %q, where requests may be using them%s",
			op.effects.Remaining, op.command.Source.Instance, lateEvictions)
	}
}

// sendDelete sends the second message of a move. LMCache has no command that deletes one prompt, so this is a move
// that transfers nothing, because the destination skips the chunks that it has.
func (op *operation) sendDelete(ctx context.Context, f *registry.EventFinish) {
	c := op.command
	if err := cmp.Or(op.execution.CheckDeletes(), op.checkPlan()); err != nil {
		f.Detail = err.Error()
	} else {
		copied := op.prompt.Prefix(int(f.NumTokens))
		op.deletions = op.sendAll(ctx, moveStep(op.tasks, c.Source.Location, copied, false))
		deleted := finishOf(c, op.deletions)
		f.Workers, f.Detail = deleted.Workers, deleted.Detail
	}
	if f.Detail != "" {
		f.State, f.Cause, f.NumTokens = registry.EventPartial, string(CausePartial), 0
		f.Detail = fmt.Sprintf("the chunks were copied to instance %q, but %q may still have them: %s",
			c.Dest.Instance, c.Source.Instance, f.Detail)
	}
}

// moveStep returns the tasks for one message of a move.
func moveStep(tasks []task, from string, prompt *lmcache.EncodedTokens, keep bool) []task {
	step := slices.Clone(tasks)
	for i, t := range tasks {
		msg := *t.msg.(*lmcache.MoveWorkerMsg)
		msg.WorkerEventID = "Move" + newWorkerEventID(t.worker.Worker)
		msg.OldPosition, msg.Tokens, msg.Copy = from, new([]lmcache.Token), &keep
		step[i].msg, step[i].prompt = &msg, prompt
	}
	return step
}

// anyOnSource reports whether a rank holds any of the keys in the source location.
func (op *operation) anyOnSource(keys []registry.Key) bool {
	reg := op.registry()
	for _, key := range slices.Backward(keys) { // The last chunk is evicted last.
		for i := range op.tasks {
			if reg.Holds(streamOf(op.tasks[i].source, op.command.Source.Location), key) {
				return true
			}
		}
	}
	return false
}

// countOnSource returns the largest number of the keys that a rank holds in the source location.
func (op *operation) countOnSource(keys []registry.Key) (n int64) {
	for _, t := range op.tasks {
		n = max(n, int64(len(op.held(streamOf(t.source, op.command.Source.Location), keys))))
	}
	return n
}
