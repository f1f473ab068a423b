package executor

import (
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// movePlan says which messages a move sends. Unless it says otherwise, the first copies the chunks, and a second one
// deletes them once the destination has reported them.
type movePlan struct {
	from          string          // the location that the source reads
	deletesAtOnce bool            // the first message deletes, and there is no second
	keepReason    string          // why nothing is deleted, or ""
	skipped       map[int64]int64 // the ranks that get no message, with the tokens that their partners already hold
}

// keepBecause cancels the second message, if there is one.
func (m *movePlan) keepBecause(reason string) {
	if m.keepReason == "" && !m.deletesAtOnce {
		m.keepReason = reason
	}
}

// planMove chooses the messages of a move. It avoids two sequences that hang the source:
//
//   - Each message that reads from a disk loads the prompt into CPU memory that is never freed.
//   - Before LMCache 0.3.10, a destination never responds to a transfer of chunks that it already has.
func (op *operation) planMove() *movePlan {
	c := op.command
	m := &movePlan{from: c.Source.Location, skipped: map[int64]int64{}}
	fromCPU := m.from == cpuBackend
	hasOldEngine := slices.ContainsFunc(op.tasks, func(t task) bool { return isOld(t.source) || isOld(t.partner) })
	if fromCPU && !hasOldEngine {
		return m
	}
	for _, t := range op.tasks {
		n := op.prefixChunks(streamOf(t.source, m.from))
		if n > 0 && op.prefixChunks(streamOf(t.partner, c.Dest.Location)) >= n {
			m.skipped[t.worker.Worker] = min(int64(n)*op.chunks.size, op.chunks.tokens)
			m.keepBecause("the destination already had it, and another transfer could hang the source")
		}
	}
	if !fromCPU && op.wasLoadedByMove() {
		m.from = cpuBackend
		m.keepBecause("an earlier move has left it in CPU memory, and loading it again could hang the engine")
	}
	if !op.destinationHasCPUCache() {
		m.keepBecause("the destination was not known to have a CPU cache")
	}
	m.deletesAtOnce = c.deletes() && m.keepReason == ""
	return m
}

// isOld reports whether a worker appears to run LMCache before 0.3.10, which neither numbers the events of its CPU
// cache nor does full syncs. It returns false until the worker has reported that cache.
func isOld(w registry.WorkerInfo) bool {
	l := locationOf(w, cpuBackend)
	return l.Location != "" && !l.Numbered && w.SyncState != registry.SyncCompleted
}

// wasLoadedByMove reports whether the source's CPU cache holds all the chunks to transfer, and cannot evict them.
func (op *operation) wasLoadedByMove() bool {
	loaded := false
	for _, t := range op.tasks {
		cpu := streamOf(t.source, cpuBackend)
		n := op.prefixChunks(streamOf(t.source, op.command.Source.Location))
		if op.prefixChunks(cpu) < n {
			return false
		}
		loaded = loaded || op.anyMarked(cpu, registry.MarkMoved, op.chunks.keys[:n])
	}
	return loaded
}

// checkRoom returns an error if the source may lack the CPU memory to load the prompt, for which it would wait forever.
// LMCache does not report the size of a cache, so one that has never evicted a chunk is not checked.
func (op *operation) checkRoom(m *movePlan) error {
	if m.from == cpuBackend {
		return nil
	}
	for _, t := range op.tasks {
		cpu, cache := streamOf(t.source, cpuBackend), locationOf(t.source, cpuBackend)
		capacity := op.registry().Capacity(cpu)
		if capacity == 0 || m.skipped[t.worker.Worker] > 0 {
			continue
		}
		room := max(max(capacity, cache.Keys)-int64(len(op.marked(cpu, registry.MarkMoved))), 0)
		if need := int64(op.prefixChunks(streamOf(t.source, m.from))); need > room {
			return fmt.Errorf("move: nothing was sent, because instance %q could hang: it must load %d chunks into "+
				"its CPU cache, where only %d are known to fit; move at most %d tokens, or have the destination "+
				"compute the prompt", t.source.Instance, need, room, room*op.chunks.size)
		}
	}
	return nil
}

// destinationHasCPUCache reports whether the destination can be trusted to store the chunks. One that has reported
// nothing yet is trusted with chunks from a CPU cache, which would be evicted eventually, but not from a disk.
func (op *operation) destinationHasCPUCache() bool {
	isNew := true
	for _, t := range op.tasks {
		if locationOf(t.partner, cpuBackend).Location != "" {
			return true
		}
		isNew = isNew && len(t.partner.Locations) == 0
	}
	return isNew && op.command.Source.Location == cpuBackend
}
