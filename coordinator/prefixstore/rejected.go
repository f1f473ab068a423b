package prefixstore

import "hash/maphash"

const (
	// rejectedPerGeneration bounds each of the two generations of rejectedEnds. Together, they take at most 20 MiB.
	rejectedPerGeneration = 1 << 18
	// rejectedCycles is how many collection cycles without a rejection end the need for rejectedEnds.
	rejectedCycles = 30
)

// rejectedEnds remembers where the chunks end that the store has recently rejected, so that a Resolver still finds them
// as parents. Otherwise, one replica's slow disk would put orphans into the log, for which every replica must search.
// Store.mu guards it. The zero value is empty.
type rejectedEnds struct {
	seed              maphash.Seed
	current, previous map[uint64]int64 // end offsets, by the hash of the chunk hash
	lastCycle         uint32           // the collection cycle of the last rejection
}

func (r *rejectedEnds) add(c *Chunk, cycle uint32) {
	if !c.hasOffset() {
		return
	}
	if r.current == nil {
		r.seed = maphash.MakeSeed()
	}
	if r.current == nil || len(r.current) >= rejectedPerGeneration {
		r.previous = r.current
		r.current = map[uint64]int64{}
	}
	r.current[maphash.Bytes(r.seed, c.Hash)] = endOf(c)
	r.lastCycle = cycle
}

// find returns the offset at which a child of the chunk begins, or -1.
func (r *rejectedEnds) find(hash []byte) int64 {
	if r.current == nil {
		return -1
	}
	key := maphash.Bytes(r.seed, hash)
	for _, generation := range [...]map[uint64]int64{r.current, r.previous} {
		if end, ok := generation[key]; ok {
			return end
		}
	}
	return -1
}

// expire frees the memory if nothing has been rejected for a while.
func (r *rejectedEnds) expire(cycle uint32) {
	if cycle-r.lastCycle > rejectedCycles {
		*r = rejectedEnds{}
	}
}
