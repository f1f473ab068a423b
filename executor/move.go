package executor

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// checkPartners probes the peer_init_url of every destination worker of a move. It returns "" if all respond, and
// otherwise the reason. The move must then not be sent: the source would wait for its partner forever, on the loop that
// sends its heartbeats and events, and stay silent until its engine restarts. The probe does not depend on whether the
// registry suspects the partner.
//
// A move within one instance needs no partner.
func (e *Executor) checkPartners(ctx context.Context, c *Command, tasks []task) string {
	if c.Kind != registry.CommandMove || c.Source.Instance == c.Dest.Instance {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	faults := mapConcurrently(tasks, func(t task) string {
		p := t.partner
		if err := e.opts.PeerAnswers(ctx, *p.PeerInitURL, p.Address()); err != nil {
			return fmt.Sprintf("worker %q/%d is unreachable on its P2P port %s: %v",
				p.Instance, p.Worker, *p.PeerInitURL, err)
		}
		return ""
	})
	faults = slices.DeleteFunc(faults, func(fault string) bool { return fault == "" })
	if len(faults) == 0 {
		return ""
	}
	return fmt.Sprintf(
		"move: nothing was sent to instance %q, because its workers would wait for the destination forever: %s",
		c.Source.Instance, strings.Join(faults, "; "))
}

// move sends a move or a copy, using only sequences of messages that real engines survive. DESIGN.md has the reasons.
func (op *operation) move(ctx context.Context) registry.EventFinish {
	c := op.command
	if !op.needsConfirmation() {
		f := finishOf(c, op.sendAll(ctx, op.tasks))
		if f.NumTokens > 0 {
			op.addCaveats()
		}
		return f
	}
	m := op.planMove()
	if err := op.checkRoom(m); err != nil {
		return failure(CauseNoRoom, err.Error())
	}
	before := op.heldByPartners()
	f := op.transfer(ctx, m)
	transferred := slices.ContainsFunc(f.Workers, func(w registry.WorkerOutcome) bool {
		return w.NumTokens > 0 && m.skipped[w.Worker] == 0
	})
	if transferred {
		defer op.markMoved(before) // The source's chunks stay in memory even if they do not arrive.
	}
	if f.State != registry.EventDone || f.NumTokens == 0 {
		return f
	}
	a := newArrival(op, f)
	switch a.await(ctx) {
	case missing:
		f.State, f.Cause, f.NumTokens = registry.EventFailed, string(CauseNotArrived), 0
		f.Detail = explainMissing(c, m.deletesAtOnce)
		return f
	case doubtful:
		op.warnf("the index cannot confirm that instance %q has the prompt: %s", c.Dest.Instance, a.doubt())
		m.keepBecause("the copy is not confirmed")
	case confirmed:
		f.Confirm = a.confirmation()
		if !a.toleratesEmptyTransfer() {
			m.keepBecause("deleting it would hang an engine before LMCache 0.3.10")
		}
	}
	if c.deletes() {
		op.deleteSource(ctx, m, &f)
	}
	if !transferred {
		return f
	}
	op.addCaveats()
	if !c.deletes() || m.keepReason != "" || c.Source.Location != cpuBackend {
		op.warnf("the chunks also take CPU memory on instance %q until it restarts", c.Source.Instance)
	}
	return f
}

// needsConfirmation reports whether a move may transfer chunks. A prompt that is shorter than a chunk has none, unless
// the index says otherwise.
func (op *operation) needsConfirmation() bool {
	if op.executor.opts.KeysOf == nil {
		return false
	}
	return len(op.command.tokens()) >= lmcache.DefaultChunkSize || op.chunks.known()
}

// transfer sends the first message of a move to the ranks that need it.
func (op *operation) transfer(ctx context.Context, m *movePlan) registry.EventFinish {
	tasks := moveStep(op.tasks, m.from, op.command.tokens(), !m.deletesAtOnce)
	return finishOf(op.command, mapConcurrently(tasks, func(t task) workerResult {
		if tokens := m.skipped[t.worker.Worker]; tokens > 0 {
			return workerResult{WorkerOutcome: registry.WorkerOutcome{WorkerRef: t.worker.WorkerRef, NumTokens: tokens}}
		}
		return op.executor.send(ctx, op.command.Deadline, t)
	}))
}

// deleteSource completes a move after its transfer, and reports the chunks that the source still has.
func (op *operation) deleteSource(ctx context.Context, m *movePlan, f *registry.EventFinish) {
	c := op.command
	keys := op.chunks.within(f.NumTokens)
	if m.keepReason != "" {
		op.effects.Remaining = op.countOnSource(keys)
		op.warnf("instance %q keeps the prompt, because %s", c.Source.Instance, m.keepReason)
		return
	}
	if !m.deletesAtOnce {
		op.sendDelete(ctx, f)
	}
	switch {
	case f.State != registry.EventDone:
	case !op.chunks.known():
		op.awaitEvictions(ctx, f)
	case !awaitIndex(ctx, eventLag, func() bool { return op.countOnSource(keys) == 0 }):
		op.effects.Remaining = op.countOnSource(keys)
		op.warnf("instance %q has deleted the prompt, but the index still lists %d of its chunks there",
			c.Source.Instance, op.effects.Remaining)
	}
}

// sendDelete sends the second message of a move. LMCache has no command that deletes one prompt, so this is a move
// that transfers nothing, because the destination skips the chunks that it has.
func (op *operation) sendDelete(ctx context.Context, f *registry.EventFinish) {
	c := op.command
	if err := op.execution.CheckDeletes(); err != nil {
		f.Detail = err.Error()
	} else {
		copied := c.tokens()[:min(f.NumTokens, int64(len(c.tokens())))]
		deleted := finishOf(c, op.sendAll(ctx, moveStep(op.tasks, cpuBackend, copied, false)))
		f.Workers, f.Detail = deleted.Workers, deleted.Detail
	}
	if f.Detail != "" {
		f.State, f.Cause, f.NumTokens = registry.EventPartial, string(CausePartial), 0
		f.Detail = fmt.Sprintf("the chunks were copied to instance %q, but %q may still have them: %s",
			c.Dest.Instance, c.Source.Instance, f.Detail)
	}
}

// moveStep returns the tasks for one message of a move.
func moveStep(tasks []task, from string, tokens []lmcache.Token, keep bool) []task {
	step := slices.Clone(tasks)
	for i, t := range tasks {
		msg := *t.msg.(*lmcache.MoveWorkerMsg)
		msg.WorkerEventID = "Move" + newWorkerEventID(t.worker.Worker)
		msg.OldPosition, msg.Tokens, msg.Copy = from, &tokens, &keep
		step[i].msg = &msg
	}
	return step
}

// countOnSource returns the largest number of the keys that a rank holds in the source location.
func (op *operation) countOnSource(keys []registry.Key) (n int64) {
	for _, t := range op.tasks {
		n = max(n, int64(len(op.held(streamOf(t.source, op.command.Source.Location), keys))))
	}
	return n
}

// heldByPartners returns, for each task, the prompt's chunks in the CPU cache of its destination.
func (op *operation) heldByPartners() (held [][]registry.Key) {
	for _, t := range op.tasks {
		held = append(held, op.held(streamOf(t.partner, cpuBackend), op.chunks.keys))
	}
	return held
}

// markMoved marks the chunks that a move has made unevictable: those that are left in the source's CPU cache, and
// those that are new on the destination. before is the earlier result of heldByPartners.
func (op *operation) markMoved(before [][]registry.Key) {
	mark := func(w registry.WorkerInfo, except []registry.Key) {
		stream := streamOf(w, cpuBackend)
		except = append(op.marked(stream, registry.MarkMoved), except...)
		op.changeMarks(stream, registry.MarkMoved, without(op.held(stream, op.chunks.keys), except), 1)
	}
	for i, t := range op.tasks {
		mark(t.source, nil)
		if t.partner.WorkerRef != t.source.WorkerRef {
			mark(t.partner, before[i])
		}
	}
}
