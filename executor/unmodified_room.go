package executor

import "github.com/kvctrl/kvctrl/registry"

// An unmodified engine hangs if a move needs more of its CPU cache than earlier moves and pins have left usable. This
// file estimates that room from the marks.

// readRoom adds the facts about the room in both engines to f. For each engine, it reports the first rank that has too
// little room, if there is one. taken is the room that other running moves need, from runningMoves.add.
func (m *move) readRoom(f *moveFacts, taken map[registry.WorkerRef]takenRoom) {
	f.loadedByMove = f.fromDisk && m.wasLoadedByMove()
	for _, t := range m.transfers {
		if !t.sourceKnown {
			continue
		}

		// The source loads the chunks of a disk into its CPU cache before it sends them.
		if f.fromDisk && f.sourceRoom.shortfall() == 0 {
			f.sourceRoom = m.roomOn(t.source, len(t.chunks), taken[t.source.WorkerRef].chunks)
		}
		if !f.fromDisk && !f.crowdsTransfer {
			f.crowdsTransfer = m.crowdsTransfer(t, taken[t.source.WorkerRef].chunks)
		}

		if f.destRoom.shortfall() == 0 && len(t.lacked) > 0 {
			// The destination needs room for the whole prefix, or it would evict the chunks that it has in order to
			// store the rest. Only its unevictable chunks are already accounted for.
			//
			// A chunk that another move also takes counts once, unless that move loads it from a disk.
			others := taken[t.partner.WorkerRef]
			countedOnce := without(t.chunks, others.loading)
			need := len(t.chunks) - len(m.unevictable(t.partner, countedOnce))
			f.destRoom = m.roomOn(t.partner, need, without(others.chunks, countedOnce))

			// If the marks exceed the whole cache, a mark does not guarantee room for a chunk that has not arrived.
			if f.destRoom.isOverbooked {
				f.destRoom.need = int64(max(need, len(t.lacked)))
			}
		}
	}
}

// wasLoadedByMove reports whether an earlier move has left the prompt in the source's CPU cache: that cache holds all
// the chunks to transfer, and at least one is marked as moved. A marked chunk counts as held even if its cache event is
// late or lost, unless the source has never reported a CPU cache.
func (m *move) wasLoadedByMove() (loaded bool) {
	for _, t := range m.transfers {
		cpu := streamOf(t.source, cpuBackend)
		evictable := without(t.chunks, m.registry().Marked(cpu, registry.MarkMoved, t.chunks))
		holdsEvictable := isComplete(t.source, cpuBackend) && len(m.held(cpu, evictable)) == len(evictable)
		mayLackEvictable := len(evictable) > 0 && !holdsEvictable
		mayLackChunks := locationOf(t.source, cpuBackend).Location == "" || mayLackEvictable
		if len(t.chunks) > 0 && mayLackChunks {
			return false
		}
		loaded = loaded || len(evictable) < len(t.chunks)
	}
	return loaded
}

// crowdsTransfer reports whether a move would take the room that other running moves need to deliver the incoming
// chunks to its source. That can happen because the chunks that the source sends become unevictable.
func (m *move) crowdsTransfer(t rankTransfer, incoming []registry.Key) bool {
	if len(m.held(streamOf(t.source, cpuBackend), incoming)) == len(incoming) { // They have all arrived.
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

// roomOn compares the number of chunks that a move needs in a worker's CPU cache with the room that earlier moves, pins
// and running moves leave. taken are the chunks of the running moves. It returns the zero value if the cache's size is
// unknown, or its index is incomplete.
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
