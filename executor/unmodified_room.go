package executor

import "github.com/kvctrl/kvctrl/registry"

// An unmodified engine hangs if a move needs more of its CPU cache than earlier moves and pins have left usable. This
// file estimates that room from the marks.

// readRoom adds the facts about the room in both engines to f. taken is from runningMoves.add.
func (m *move) readRoom(f *moveFacts, taken map[registry.WorkerRef]takenRoom) {
	f.loadedByMove = f.fromDisk && m.wasLoadedByMove()
	for _, t := range m.transfers {
		if !t.sourceKnown {
			continue
		}
		if f.fromDisk && f.sourceRoom.shortfall() == 0 {
			f.sourceRoom = m.roomOn(t.source, len(t.chunks), taken[t.source.WorkerRef].chunks)
		}
		if !f.fromDisk && !f.crowdsTransfer {
			f.crowdsTransfer = m.crowdsTransfer(t, taken[t.source.WorkerRef].chunks)
		}
		if f.destRoom.shortfall() == 0 && len(t.lacked) > 0 {
			// The chunks that it holds need room too, unless they are marked, or it would evict them for the others.
			others := taken[t.partner.WorkerRef]
			shared := without(t.chunks, others.loading)
			need := len(t.chunks) - len(m.unevictable(t.partner, shared))
			f.destRoom = m.roomOn(t.partner, need, without(others.chunks, shared))
			if f.destRoom.isOverbooked { // A mark of a chunk that has not arrived no longer reserves its room.
				f.destRoom.need = int64(max(need, len(t.lacked)))
			}
		}
	}
}

// wasLoadedByMove reports whether the source's CPU cache holds all the chunks to transfer, and cannot evict some of
// them. A marked chunk counts even if its event is late or lost, unless the source has never reported a CPU cache.
func (m *move) wasLoadedByMove() (loaded bool) {
	for _, t := range m.transfers {
		cpu := streamOf(t.source, cpuBackend)
		evictable := without(t.chunks, m.registry().Marked(cpu, registry.MarkMoved, t.chunks))
		holdsRest := isComplete(t.source, cpuBackend) && len(m.held(cpu, evictable)) == len(evictable)
		mayLackRest := len(evictable) > 0 && !holdsRest
		mayLackChunks := locationOf(t.source, cpuBackend).Location == "" || mayLackRest
		if len(t.chunks) > 0 && mayLackChunks {
			return false
		}
		loaded = loaded || len(evictable) < len(t.chunks)
	}
	return loaded
}

// crowdsTransfer reports whether the chunks that a rank sends from its CPU cache, which can then no longer be evicted,
// would leave too little room for those that running moves still have to deliver to it.
func (m *move) crowdsTransfer(t rankTransfer, incoming []registry.Key) bool {
	if len(m.held(streamOf(t.source, cpuBackend), incoming)) == len(incoming) {
		return false
	}
	own := without(t.chunks, incoming)
	return m.roomOn(t.source, len(own)-len(m.unevictable(t.source, own)), incoming).shortfall() > 0
}

// unevictable returns those of the keys that roomOn already counts as lost in a worker's CPU cache.
func (m *move) unevictable(w registry.WorkerInfo, keys []registry.Key) []registry.Key {
	reg := m.registry()
	cpu := streamOf(w, cpuBackend)
	moved := reg.Marked(cpu, registry.MarkMoved, keys)
	return append(moved, m.held(cpu, reg.Marked(cpu, registry.MarkPinned, without(keys, moved)))...)
}

// roomOn returns the room for a number of chunks in a worker's CPU cache, in which other moves take those of taken.
func (m *move) roomOn(w registry.WorkerInfo, need int, taken []registry.Key) room {
	reg := m.registry()
	cpu := streamOf(w, cpuBackend)
	capacity := reg.Capacity(cpu)
	if capacity == 0 || !isComplete(w, cpuBackend) {
		return room{}
	}
	reserved := setOf(without(taken, m.unevictable(w, taken)))
	free := capacity - reg.MayBeLostToMoves(cpu) - reg.LostToPins(cpu) - int64(len(reserved))
	return room{instance: w.Instance, need: int64(need), free: max(free, 0), isOverbooked: free < 0,
		chunkSize: m.chunks.size}
}
