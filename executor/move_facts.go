package executor

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/lmcache"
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
func (m *move) readTransfers() []rankTransfer {
	from := m.command.Source.Location
	transfers := make([]rankTransfer, len(m.tasks))
	for i, t := range m.tasks {
		r := rankTransfer{
			task:        t,
			chunks:      m.chunks.keys[:m.prefixChunks(streamOf(t.source, from))],
			onDest:      m.held(streamOf(t.partner, cpuBackend), m.chunks.keys),
			sourceKnown: isComplete(t.source, from),
			destKnown:   isComplete(t.partner, cpuBackend) && !m.mayBeCompressedOn(t.partner),
		}
		r.lacked = without(r.chunks, r.onDest)
		transfers[i] = r
	}
	return transfers
}

// listedTokens returns how many of the prompt's tokens the index listed on a rank of the source.
func (m *move) listedTokens(t rankTransfer) int64 {
	return min(int64(len(t.chunks))*m.chunks.size, m.chunks.tokens)
}

// isComplete reports whether the index has all the events of a location. A suspect worker's may not be arriving.
func isComplete(w registry.WorkerInfo, location string) bool {
	return !locationOf(w, location).Lossy && w.Liveness == registry.Alive
}

// describeRunning returns the move's entry for runningMoves.
func (m *move) describeRunning() *runningMove {
	running := &runningMove{command: m.command, head: m.head(), takes: map[registry.WorkerRef][]registry.Key{}}
	if m.chunks.known() {
		running.firstChunk = m.chunks.keys[0]
	}
	for _, t := range m.transfers {
		running.takes[t.partner.WorkerRef] = t.lacked
		running.takes[t.source.WorkerRef] = t.chunks
	}
	return running
}

// readFacts collects the facts for decideMove. taken is from runningMoves.add.
func (m *move) readFacts(taken map[registry.WorkerRef]takenRoom) moveFacts {
	c := m.command
	hasChunks := m.chunks.known() || m.prompt.Len() >= lmcache.DefaultChunkSize
	f := moveFacts{
		deletes:         c.deletes(),
		fromDisk:        c.Source.Location != cpuBackend,
		tooShort:        !hasChunks || m.executor.opts.KeysOf == nil,
		compressedOn:    m.compressedInstance(),
		destStalled:     m.dest.isStuck(),
		destHasPrompt:   destHasPrompt(m.transfers),
		destHasCPUCache: destHasCPUCache(m.transfers),
		old:             readOldEngineFacts(m.transfers),
	}
	has := pluginsOf(c, m.tasks)
	f.sourcePlugin, f.destPlugin = has.source, has.dest
	m.readRoom(&f, taken)
	return f
}

// prepareCompressionCheck hashes the prompt of a move if Plan will need its keys, because Plan holds up the admission
// of all other commands.
func (m *move) prepareCompressionCheck() {
	c := m.command
	reg := m.registry()
	hasMarks := func(w registry.WorkerInfo) bool { return reg.HasMarks(w.WorkerRef, registry.MarkCompressed) }
	if c.Source.Instance != "" && c.Dest.Instance != "" &&
		slices.ContainsFunc(slices.Concat(reg.Workers(c.Source.Instance), reg.Workers(c.Dest.Instance)), hasMarks) {
		m.findChunks(c.Source.Instance)
	}
}

// compressedInstance returns the side of a move that may hold the prompt in compressed form, or "". An unmodified
// destination would keep its compressed chunks in place of the source's, whereas the plugin replaces them.
func (m *move) compressedInstance() string {
	for _, t := range m.tasks {
		if m.mayBeCompressedOn(t.source) {
			return t.source.Instance
		}
		if !t.partner.HasSupportedPlugin() && m.mayBeCompressedOn(t.partner) {
			return t.partner.Instance
		}
	}
	return ""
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

// readTransferFacts collects the facts for reasonToKeep, except for whether the move has crossed another.
func (m *move) readTransferFacts(v verdict, transfer registry.EventFinish) transferFacts {
	return transferFacts{plan: m.plan, arrival: v, sentAll: m.hasSentAll(transfer), destIsOld: m.destinationIsOld()}
}

// hasSentAll reports whether a transfer has covered all of the prompt that the source holds now. From the CPU cache, a
// source sends all that it has at the time. From a disk, it sends only what it can load.
func (m *move) hasSentAll(transfer registry.EventFinish) fact {
	if int64(m.prompt.Len())-transfer.NumTokens < cmp.Or(m.chunks.size, lmcache.DefaultChunkSize) {
		return yes
	}
	from := m.command.Source.Location
	sent := len(m.chunks.within(transfer.NumTokens))
	all := yes
	for _, outcome := range transfer.Workers {
		w, _ := m.registry().Worker(outcome.WorkerRef)
		listed := m.prefixChunks(streamOf(w, from))
		isIndexDoubtful := listed < sent || !m.chunks.known() || !isComplete(w, from)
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

// anyOnSource reports whether a rank holds any of the keys in the source location.
func (m *move) anyOnSource(keys []registry.Key) bool {
	reg := m.registry()
	for _, key := range slices.Backward(keys) { // The last chunk is evicted last.
		for i := range m.tasks {
			if reg.Holds(streamOf(m.tasks[i].source, m.command.Source.Location), key) {
				return true
			}
		}
	}
	return false
}
