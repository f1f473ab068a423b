package executor

import (
	"slices"
	"sync"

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

// readMoveFacts collects the facts for decideMove. It reserves room on the destination, which the caller must release.
func (op *operation) readMoveFacts(transfers []rankTransfer) moveFacts {
	c := op.command
	hasChunks := op.chunks.known() || op.prompt.Len() >= lmcache.DefaultChunkSize
	f := moveFacts{
		deletes:         c.deletes(),
		fromDisk:        c.Source.Location != cpuBackend,
		tooShort:        !hasChunks || op.executor.opts.KeysOf == nil,
		compressedOn:    op.compressedInstance(),
		destHasPrompt:   destHasPrompt(transfers),
		destHasCPUCache: destHasCPUCache(transfers),
		old:             readOldEngineFacts(transfers),
	}
	f.sourcePlugin, f.destPlugin = pluginsOf(c, op.tasks)
	f.loadedByMove = f.fromDisk && op.wasLoadedByMove(transfers)
	for _, t := range transfers {
		if !t.sourceKnown {
			continue
		}
		if f.fromDisk && f.sourceRoom.shortfall() == 0 {
			f.sourceRoom = op.roomOn(t.source, t.chunks, nil)
		}
		if f.destRoom.shortfall() == 0 {
			incoming := op.executor.reservations.add(op, t.partner.WorkerRef, t.lacked)
			f.destRoom = op.roomOn(t.partner, t.lacked, incoming)
		}
	}
	return f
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
// them. If it has lost events, only the marks show what it holds.
func (op *operation) wasLoadedByMove(transfers []rankTransfer) (loaded bool) {
	for _, t := range transfers {
		cpu := streamOf(t.source, cpuBackend)
		evictable := len(t.chunks) - len(op.registry().Marked(cpu, registry.MarkMoved, t.chunks))
		holdsAll := evictable == 0
		if isComplete(t.source, cpuBackend) {
			holdsAll = op.prefixChunks(cpu) >= len(t.chunks)
		}
		if !holdsAll {
			return false
		}
		loaded = loaded || evictable < len(t.chunks)
	}
	return loaded
}

// roomOn returns the room for some chunks in a worker's CPU cache, to which other moves are sending those of incoming.
func (op *operation) roomOn(w registry.WorkerInfo, chunks, incoming []registry.Key) room {
	reg, cpu := op.registry(), streamOf(w, cpuBackend)
	capacity := reg.Capacity(cpu)
	if capacity == 0 || !isComplete(w, cpuBackend) {
		return room{}
	}
	reserved := without(incoming, append(op.held(cpu, incoming), chunks...))
	free := capacity - reg.LostToMoves(cpu) - reg.LostToPins(cpu) - int64(len(reserved))
	return room{instance: w.Instance, need: int64(len(chunks)), free: max(free, 0), chunkSize: op.chunks.size}
}

// reservations holds the chunks that running moves send to each worker, so that concurrent moves do not count on the
// same room. The zero value is ready for concurrent use.
type reservations struct {
	mu     sync.Mutex
	byDest map[registry.WorkerRef][]reservation
}

type reservation struct {
	owner  *operation
	chunks []registry.Key
}

// add reserves room for chunks, and returns the distinct chunks of the earlier reservations.
func (r *reservations) add(op *operation, dest registry.WorkerRef, chunks []registry.Key) (earlier []registry.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, other := range r.byDest[dest] {
		earlier = append(earlier, other.chunks...)
	}
	if r.byDest == nil {
		r.byDest = map[registry.WorkerRef][]reservation{}
	}
	r.byDest[dest] = append(r.byDest[dest], reservation{op, chunks})
	slices.Sort(earlier)
	return slices.Compact(earlier)
}

// release removes an operation's reservations.
func (r *reservations) release(op *operation) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, t := range op.tasks {
		dest := t.partner.WorkerRef
		if rest := slices.DeleteFunc(r.byDest[dest], func(x reservation) bool { return x.owner == op }); len(rest) > 0 {
			r.byDest[dest] = rest
		} else {
			delete(r.byDest, dest)
		}
	}
}
