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
func (m *move) markMoved() {
	from := m.readLocation()
	mark := func(task int, w registry.WorkerInfo, skipped []registry.Key) {
		chunks := m.transfers[task].chunks
		moved := movedChunks{task: task, isSource: w.WorkerRef == m.transfers[task].source.WorkerRef,
			stream: streamOf(w, cpuBackend)}
		var marked []registry.Key
		if m.chunks.known() {
			marked = m.registry().Marked(moved.stream, registry.MarkMoved, m.chunks.keys)
		} else { // The keys may become known during the move.
			marked = m.marked(moved.stream, registry.MarkMoved)
		}
		moved.spent = m.executor.spent.among(moved.stream, marked)
		moved.exempt = append(without(marked, moved.spent), skipped...)
		moved.expected = without(chunks, moved.exempt)
		if moved.isSource && from != cpuBackend { // The registry counts the chunks that are loaded again.
			m.changeMarks(moved.stream, registry.MarkMoved, chunks, untilEvicted)
			m.changeMarks(moved.stream, registry.MarkMoved, without(chunks, moved.expected), -untilEvicted)
		} else {
			m.changeMarks(moved.stream, registry.MarkMoved, moved.expected, untilEvicted)
		}
		m.marks = append(m.marks, moved)
	}
	for i, t := range m.transfers {
		if t.hangsOldEngine() {
			continue
		}
		if !m.facts.sourcePlugin {
			mark(i, t.source, nil)
		}
		if !m.facts.destPlugin && t.partner.WorkerRef != t.source.WorkerRef {
			mark(i, t.partner, t.onDest)
		}
	}
}

// correctMovedMarks makes the marks agree with the responses to the transfer. Where the outcome is unknown, they stay.
func (m *move) correctMovedMarks() {
	from := m.readLocation()
	for _, moved := range m.marks {
		result := m.copies[moved.task]
		hasFailedMidway := mayHaveTransferred(result) && result.cause != ""
		isDestUntouched := !moved.isSource && result.cause == CauseWorkerError && !timeouts.IsPeerSilent(result.Error)
		if hasFailedMidway && !isDestUntouched {
			m.executor.spent.remove(moved.stream, moved.expected)
			continue
		}
		var sent []registry.Key
		if result.NumTokens > 0 {
			sent = m.chunks.within(result.NumTokens)
		}
		missed := without(without(sent, moved.exempt), moved.expected)
		surplus := without(moved.expected, sent)
		if moved.isSource && from == cpuBackend {
			missed = m.held(moved.stream, missed) // The move may have deleted them.
		}
		m.executor.spent.remove(moved.stream, append(without(moved.expected, surplus), missed...))
		// A spent mark stays until its eviction, which the estimate of the lost pages has to count.
		m.changeMarks(moved.stream, registry.MarkMoved, without(surplus, without(surplus, moved.spent)), -untilEvicted)
		if moved.isSource && from != m.command.Source.Location && result.cause == "" {
			// It has relied on the marks of an earlier load, which a failover may have prevented.
			rest := m.chunks.keys[len(sent):]
			surplus = append(surplus, without(without(rest, moved.expected), m.held(moved.stream, rest))...)
		}
		m.changeMarks(moved.stream, registry.MarkMoved, missed, untilEvicted)
		surplus = m.registry().Marked(moved.stream, registry.MarkMoved, without(surplus, moved.spent))
		m.changeMarks(moved.stream, registry.MarkMoved, surplus, unmarked)
	}
}

// noteSpentMarks records the marks of the chunks that the move has deleted, but that the index still lists.
func (m *move) noteSpentMarks() {
	if m.command.Source.Location != cpuBackend {
		return
	}
	deletions := m.deletions
	if m.plan.strategy == oneMove {
		deletions = m.copies
	}
	for i, result := range deletions {
		if result.NumTokens > 0 && result.Error == "" && m.chunks.known() {
			cpu := streamOf(m.tasks[i].source, cpuBackend)
			deleted := m.chunks.within(result.NumTokens)
			m.executor.spent.add(cpu, m.registry().Marked(cpu, registry.MarkMoved, m.held(cpu, deleted)))
		}
	}
}
