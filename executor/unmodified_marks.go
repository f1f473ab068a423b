package executor

import (
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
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
	exempt   []registry.Key // chunks that need no new mark: they have one, or the destination will skip them
	expected []registry.Key // chunks that the move marks before the transfer, because it expects to send them
	spent    []registry.Key // chunks whose old mark is about to end, so that they need a new one; see spentMarks
}

// markMoved marks the chunks before they are sent, so that a move still counts if a failover interrupts it. The marks
// are committed by begin.
func (m *move) markMoved() {
	from := m.readLocation()

	// mark adds the marks of one worker. skipped are the chunks that it will not store, because it has them.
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
		if moved.isSource && from != cpuBackend {
			// The source loads every chunk from its disk, even one that it has loaded before. The registry counts such
			// a reload when a chunk is marked again, so mark all chunks, and then take back the unneeded marks.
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
		isStalled := pluginwire.FailureOf(result.Error) == pluginwire.PeerSilent
		isDestUntouched := !moved.isSource && result.cause == CauseWorkerError && !isStalled
		if hasFailedMidway && !isDestUntouched { // Any chunk may have been sent, so all the new marks stay.
			m.executor.spent.remove(moved.stream, moved.expected)
			continue
		}

		// Compare the chunks that were marked in advance with those that were sent.
		var sent []registry.Key
		if result.NumTokens > 0 {
			sent = m.chunks.within(result.NumTokens)
		}
		sentButUnmarked := without(without(sent, moved.exempt), moved.expected)
		markedButUnsent := without(moved.expected, sent)
		if moved.isSource && from == cpuBackend {
			sentButUnmarked = m.held(moved.stream, sentButUnmarked) // The move may have deleted them.
		}

		// The chunks that were sent have new marks, so they no longer count as spent.
		m.executor.spent.remove(moved.stream, append(without(moved.expected, markedButUnsent), sentButUnmarked...))

		// An unsent chunk that also has a spent mark loses only the mark of this move. The spent one stays until its
		// eviction arrives, which the estimate of the lost pages has to count.
		m.changeMarks(moved.stream, registry.MarkMoved,
			without(markedButUnsent, without(markedButUnsent, moved.spent)), -untilEvicted)

		if moved.isSource && from != m.command.Source.Location && result.cause == "" {
			// The move has read the CPU cache instead of the disk, because marks showed that an earlier move had
			// loaded the prompt. A failover may have prevented that load, so unmark the chunks that are not there.
			unsent := m.chunks.keys[len(sent):]
			markedButUnsent = append(markedButUnsent,
				without(without(unsent, moved.expected), m.held(moved.stream, unsent))...)
		}

		m.changeMarks(moved.stream, registry.MarkMoved, sentButUnmarked, untilEvicted)
		markedButUnsent = m.registry().Marked(moved.stream, registry.MarkMoved, without(markedButUnsent, moved.spent))
		m.changeMarks(moved.stream, registry.MarkMoved, markedButUnsent, unmarked)
	}
}

// noteSpentMarks records the marks of the chunks that the move has deleted, but that the index still lists.
func (m *move) noteSpentMarks() {
	if m.command.Source.Location != cpuBackend {
		return
	}
	for i, result := range m.deleteResults() {
		if result.NumTokens > 0 && result.Error == "" && m.chunks.known() {
			cpu := streamOf(m.tasks[i].source, cpuBackend)
			deleted := m.chunks.within(result.NumTokens)
			m.executor.spent.add(cpu, m.registry().Marked(cpu, registry.MarkMoved, m.held(cpu, deleted)))
		}
	}
}
