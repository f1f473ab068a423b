package executor

import (
	"cmp"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// rankTransfer is what the index says about one rank's part of a move, before anything is sent.
type rankTransfer struct {
	task
	chunks []registry.Key // the prefix of the prompt that the source location holds
	onDest []registry.Key // the prompt's chunks in the destination's CPU cache
	lacked []registry.Key // chunks, without those of onDest
	// Whether chunks and onDest are reliable.
	sourceKnown, destKnown bool
}

// readTransfers returns a rankTransfer for each task.
func (op *operation) readTransfers() []rankTransfer {
	from := op.command.Source.Location
	transfers := make([]rankTransfer, len(op.tasks))
	for i, t := range op.tasks {
		r := rankTransfer{
			task:        t,
			chunks:      op.chunks.keys[:op.prefixChunks(streamOf(t.source, from))],
			onDest:      op.held(streamOf(t.partner, cpuBackend), op.chunks.keys),
			sourceKnown: isComplete(t.source, from),
			destKnown:   isComplete(t.partner, cpuBackend) && !op.mayBeCompressedOn(t.partner),
		}
		r.lacked = without(r.chunks, r.onDest)
		transfers[i] = r
	}
	return transfers
}

// isComplete reports whether the index has all the events of a location. A suspect worker's may not be arriving.
func isComplete(w registry.WorkerInfo, location string) bool {
	return !locationOf(w, location).Lossy && w.Liveness == registry.Alive
}

// describeRunning returns the move's entry for runningMoves.
func (op *operation) describeRunning(transfers []rankTransfer) *runningMove {
	m := &runningMove{command: op.command, head: op.head(), takes: map[registry.WorkerRef][]registry.Key{}}
	if op.chunks.known() {
		m.firstChunk = op.chunks.keys[0]
	}
	for _, t := range transfers {
		m.takes[t.partner.WorkerRef] = t.lacked
		m.takes[t.source.WorkerRef] = t.chunks
	}
	return m
}

// readMoveFacts collects the facts for decideMove. taken is from runningMoves.add.
func (op *operation) readMoveFacts(transfers []rankTransfer, taken map[registry.WorkerRef]takenRoom) moveFacts {
	c := op.command
	hasChunks := op.chunks.known() || op.prompt.Len() >= lmcache.DefaultChunkSize
	f := moveFacts{
		deletes:         c.deletes(),
		fromDisk:        c.Source.Location != cpuBackend,
		tooShort:        !hasChunks || op.executor.opts.KeysOf == nil,
		compressedOn:    op.compressedInstance(),
		destStalled:     op.isPartnerStuck(),
		destHasPrompt:   destHasPrompt(transfers),
		destHasCPUCache: destHasCPUCache(transfers),
		old:             readOldEngineFacts(transfers),
	}
	has := pluginsOf(c, op.tasks)
	f.sourcePlugin, f.destPlugin = has.source, has.dest
	f.loadedByMove = f.fromDisk && op.wasLoadedByMove(transfers)
	for _, t := range transfers {
		if !t.sourceKnown {
			continue
		}
		if f.fromDisk && f.sourceRoom.shortfall() == 0 {
			f.sourceRoom = op.roomOn(t.source, len(t.chunks), taken[t.source.WorkerRef].chunks)
		}
		if !f.fromDisk && !f.crowdsTransfer {
			f.crowdsTransfer = op.crowdsTransfer(t, taken[t.source.WorkerRef].chunks)
		}
		if f.destRoom.shortfall() == 0 && len(t.lacked) > 0 {
			// The chunks that it holds need room too, unless they are marked, or it would evict them for the others.
			others := taken[t.partner.WorkerRef]
			shared := without(t.chunks, others.loading)
			need := len(t.chunks) - len(op.unevictable(t.partner, shared))
			f.destRoom = op.roomOn(t.partner, need, without(others.chunks, shared))
			if f.destRoom.isOverbooked { // A mark of a chunk that has not arrived no longer reserves its room.
				f.destRoom.need = int64(max(need, len(t.lacked)))
			}
		}
	}
	return f
}

// crowdsTransfer reports whether the chunks that a rank sends from its CPU cache, which can then no longer be evicted,
// would leave too little room for those that running moves still have to deliver to it.
func (op *operation) crowdsTransfer(t rankTransfer, incoming []registry.Key) bool {
	if len(op.held(streamOf(t.source, cpuBackend), incoming)) == len(incoming) {
		return false
	}
	own := without(t.chunks, incoming)
	return op.roomOn(t.source, len(own)-len(op.unevictable(t.source, own)), incoming).shortfall() > 0
}

func destHasPrompt(transfers []rankTransfer) fact {
	has := unknown
	for _, t := range transfers {
		switch {
		case !t.sourceKnown || !t.destKnown:
			return unknown
		case len(t.lacked) > 0:
			return no
		case len(t.chunks) > 0:
			has = yes
		}
	}
	return has
}

func destHasCPUCache(transfers []rankTransfer) fact {
	has := unknown
	for _, t := range transfers {
		if locationOf(t.partner, cpuBackend).Location != "" {
			return yes
		}
		if len(t.partner.Locations) > 0 {
			has = no
		}
	}
	return has
}

// wasLoadedByMove reports whether the source's CPU cache holds all the chunks to transfer, and cannot evict some of
// them. A marked chunk counts even if its event is late or lost, unless the source has never reported a CPU cache.
func (op *operation) wasLoadedByMove(transfers []rankTransfer) (loaded bool) {
	for _, t := range transfers {
		cpu := streamOf(t.source, cpuBackend)
		evictable := without(t.chunks, op.registry().Marked(cpu, registry.MarkMoved, t.chunks))
		holdsRest := isComplete(t.source, cpuBackend) && len(op.held(cpu, evictable)) == len(evictable)
		mayLackRest := len(evictable) > 0 && !holdsRest
		mayLackChunks := locationOf(t.source, cpuBackend).Location == "" || mayLackRest
		if len(t.chunks) > 0 && mayLackChunks {
			return false
		}
		loaded = loaded || len(evictable) < len(t.chunks)
	}
	return loaded
}

// unevictable returns those of the keys that roomOn already counts as lost in a worker's CPU cache.
func (op *operation) unevictable(w registry.WorkerInfo, keys []registry.Key) []registry.Key {
	reg, cpu := op.registry(), streamOf(w, cpuBackend)
	moved := reg.Marked(cpu, registry.MarkMoved, keys)
	return append(moved, op.held(cpu, reg.Marked(cpu, registry.MarkPinned, without(keys, moved)))...)
}

// roomOn returns the room for a number of chunks in a worker's CPU cache, in which other moves take those of taken.
func (op *operation) roomOn(w registry.WorkerInfo, need int, taken []registry.Key) room {
	reg, cpu := op.registry(), streamOf(w, cpuBackend)
	capacity := reg.Capacity(cpu)
	if capacity == 0 || !isComplete(w, cpuBackend) {
		return room{}
	}
	reserved := setOf(without(taken, op.unevictable(w, taken)))
	free := capacity - reg.MayBeLostToMoves(cpu) - reg.LostToPins(cpu) - int64(len(reserved))
	return room{instance: w.Instance, need: int64(need), free: max(free, 0), isOverbooked: free < 0,
		chunkSize: op.chunks.size}
}

// hasSentAll reports whether a transfer has covered all of the prompt that the source holds now. From the CPU cache, a
// source sends all that it has at the time. From a disk, it sends only what it can load.
func (op *operation) hasSentAll(transfer registry.EventFinish) fact {
	if int64(op.prompt.Len())-transfer.NumTokens < cmp.Or(op.chunks.size, lmcache.DefaultChunkSize) {
		return yes
	}
	from, sent, all := op.command.Source.Location, len(op.chunks.within(transfer.NumTokens)), yes
	for _, outcome := range transfer.Workers {
		w, _ := op.registry().Worker(outcome.WorkerRef)
		listed := op.prefixChunks(streamOf(w, from))
		isIndexDoubtful := listed < sent || !op.chunks.known() || !isComplete(w, from)
		switch {
		case listed > sent:
			return no
		case outcome.NumTokens == 0:
		case from != cpuBackend && isIndexDoubtful:
			all = unknown
		}
	}
	return all
}
