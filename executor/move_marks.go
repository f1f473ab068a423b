package executor

import (
	"errors"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/registry"
)

// An unmodified engine never evicts a chunk that it has sent or received. The executor marks those chunks, so that it
// can refuse a move that does not fit, and status can report a cache that moves have filled.

// movedChunks are the marks that a move adds to one CPU cache.
type movedChunks struct {
	task     int // the index of the rank's task
	isSource bool
	stream   registry.StreamRef
	exempt   []registry.Key // already marked, or skipped by the destination
	expected []registry.Key // marked before the transfer
}

// markMoved marks the chunks before they are sent, so that a move still counts if a failover interrupts it, and calls
// begin. It returns an error if this replica may no longer be the leader. The limit on marks does not stop a move.
func (op *operation) markMoved(transfers []rankTransfer, facts moveFacts) (marks []movedChunks, err error) {
	mark := func(task int, w registry.WorkerInfo, skipped []registry.Key) {
		m := movedChunks{task: task, isSource: w.WorkerRef == transfers[task].source.WorkerRef,
			stream: streamOf(w, cpuBackend)}
		if op.chunks.known() {
			m.exempt = append(op.registry().Marked(m.stream, registry.MarkMoved, op.chunks.keys), skipped...)
		} else { // The keys may become known during the move.
			m.exempt = op.marked(m.stream, registry.MarkMoved)
		}
		m.expected = without(transfers[task].chunks, m.exempt)
		op.changeMarks(m.stream, registry.MarkMoved, m.expected, untilEvicted)
		marks = append(marks, m)
	}
	for i, t := range transfers {
		if t.hangsOldEngine() {
			continue
		}
		if !facts.sourcePlugin {
			mark(i, t.source, nil)
		}
		if !facts.destPlugin && t.partner.WorkerRef != t.source.WorkerRef {
			mark(i, t.partner, t.onDest)
		}
	}
	if err := op.begin(); err != nil && !errors.Is(err, lifecycle.ErrEffectsRefused) {
		return nil, err
	}
	return marks, nil
}

// correctMovedMarks makes the marks agree with the outcome. Where that is unknown, they stay.
func (op *operation) correctMovedMarks(marks []movedChunks, results []workerResult) {
	for _, m := range marks {
		var actual []registry.Key
		switch result := results[m.task]; {
		case !mayHaveTransferred(result):
		case result.cause == CauseTimeout, op.current(m.stream.WorkerRef, cpuBackend).Lossy:
			continue
		case m.isSource && len(m.expected) > 0: // It reports what it has loaded only after its response.
			continue
		default:
			actual = without(op.held(m.stream, op.chunks.keys), m.exempt)
		}
		op.changeMarks(m.stream, registry.MarkMoved, without(actual, m.expected), untilEvicted)
		if absent := without(m.expected, actual); op.anyMarked(m.stream, registry.MarkMoved, absent) {
			op.changeMarks(m.stream, registry.MarkMoved, absent, unmarked)
		}
	}
}

// mayHaveTransferred reports whether a worker may have begun a transfer. Even one that fails keeps its memory.
func mayHaveTransferred(r workerResult) bool {
	return r.NumTokens > 0 || r.cause != "" && r.cause != CauseUnreachable
}
