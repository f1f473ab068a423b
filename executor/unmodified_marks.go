package executor

import (
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/registry"
)

// An unmodified engine never evicts a chunk that it has sent or received. The executor marks those chunks, so that it
// can refuse a move that does not fit, and status can report a cache that moves have filled. Marks follow the requests
// and their responses, so the next command sees them however late the cache events are.

// movedChunks are the marks that a move adds to one CPU cache.
type movedChunks struct {
	task     int // the index of the rank's task
	isSource bool
	stream   registry.StreamRef
	exempt   []registry.Key // already marked, or skipped by the destination
	expected []registry.Key // marked before the transfer
	spent    []registry.Key // already marked, but not exempt; see spentMarks
}

// markMoved marks the chunks before they are sent, so that a move still counts if a failover interrupts it. The marks
// are committed by begin.
func (op *operation) markMoved(transfers []rankTransfer, facts moveFacts, from string) (marks []movedChunks) {
	mark := func(task int, w registry.WorkerInfo, skipped []registry.Key) {
		chunks := transfers[task].chunks
		m := movedChunks{task: task, isSource: w.WorkerRef == transfers[task].source.WorkerRef,
			stream: streamOf(w, cpuBackend)}
		var marked []registry.Key
		if op.chunks.known() {
			marked = op.registry().Marked(m.stream, registry.MarkMoved, op.chunks.keys)
		} else { // The keys may become known during the move.
			marked = op.marked(m.stream, registry.MarkMoved)
		}
		m.spent = op.executor.spent.among(m.stream, marked)
		m.exempt = append(without(marked, m.spent), skipped...)
		m.expected = without(chunks, m.exempt)
		if m.isSource && from != cpuBackend { // The registry counts the chunks that are loaded again.
			op.changeMarks(m.stream, registry.MarkMoved, chunks, untilEvicted)
			op.changeMarks(m.stream, registry.MarkMoved, without(chunks, m.expected), -untilEvicted)
		} else {
			op.changeMarks(m.stream, registry.MarkMoved, m.expected, untilEvicted)
		}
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
	return marks
}

// correctMovedMarks makes the marks agree with the responses to the transfer. Where the outcome is unknown, they stay.
func (op *operation) correctMovedMarks(marks []movedChunks, results []workerResult, from string) {
	for _, m := range marks {
		result := results[m.task]
		hasFailedMidway := mayHaveTransferred(result) && result.cause != ""
		isDestUntouched := !m.isSource && result.cause == CauseWorkerError && !timeouts.IsPeerSilent(result.Error)
		if hasFailedMidway && !isDestUntouched {
			op.executor.spent.remove(m.stream, m.expected)
			continue
		}
		var sent []registry.Key
		if result.NumTokens > 0 {
			sent = op.chunks.within(result.NumTokens)
		}
		missed, surplus := without(without(sent, m.exempt), m.expected), without(m.expected, sent)
		if m.isSource && from == cpuBackend {
			missed = op.held(m.stream, missed) // The move may have deleted them.
		}
		op.executor.spent.remove(m.stream, append(without(m.expected, surplus), missed...))
		// A spent mark stays until its eviction, which the estimate of the lost pages has to count.
		op.changeMarks(m.stream, registry.MarkMoved, without(surplus, without(surplus, m.spent)), -untilEvicted)
		if m.isSource && from != op.command.Source.Location && result.cause == "" {
			// It has relied on the marks of an earlier load, which a failover may have prevented.
			rest := op.chunks.keys[len(sent):]
			surplus = append(surplus, without(without(rest, m.expected), op.held(m.stream, rest))...)
		}
		op.changeMarks(m.stream, registry.MarkMoved, missed, untilEvicted)
		surplus = op.registry().Marked(m.stream, registry.MarkMoved, without(surplus, m.spent))
		op.changeMarks(m.stream, registry.MarkMoved, surplus, unmarked)
	}
}

// noteSpentMarks records the marks of the chunks that the move has deleted, but that the index still lists.
func (op *operation) noteSpentMarks() {
	if op.command.Source.Location != cpuBackend {
		return
	}
	for i, result := range op.deletions {
		if result.NumTokens > 0 && result.Error == "" && op.chunks.known() {
			cpu, deleted := streamOf(op.tasks[i].source, cpuBackend), op.chunks.within(result.NumTokens)
			op.executor.spent.add(cpu, op.registry().Marked(cpu, registry.MarkMoved, op.held(cpu, deleted)))
		}
	}
}
