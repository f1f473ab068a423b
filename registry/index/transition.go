package index

import (
	"cmp"
	"slices"
)

// A transition replaces the holder set of a slot with another set. Most changes in a batch repeat the same
// transition, because an engine's ranks admit the same chunks one after the other. Transitions are therefore
// cached. Sets are passed as slot values, which combine a generation and a set ID (see setTable).

// transitionKind is the operation that a transition applies to a holder set.
type transitionKind uint64

const (
	addHolder    transitionKind = iota // add a holder
	removeHolder                       // remove a holder
	removeDead                         // remove all dead holders
	kindStride   = 4                   // reserves the low bits of cachedTransition.op for the kind
)

// transitionCacheBits is the base-2 logarithm of the number of cached transitions.
const transitionCacheBits = 12

// cachedTransition records that applying op to the set from yields the set to. op combines the transition's kind
// with the holder's sequence number or, for removeDead, with Index.dropCount. The target set may have been freed
// since, so check its generation before use.
type cachedTransition struct{ from, op, to uint64 }

// transition returns the set that results from applying kind to the set from, which is from itself if nothing
// changes. h is the holder to add or remove, and is ignored for removeDead.
func (x *Index[V]) transition(kind transitionKind, from uint64, h *Holder[V]) uint64 {
	op := uint64(kind)
	if kind == removeDead {
		op |= uint64(x.dropCount) * kindStride
	} else {
		op |= h.seq * kindStride
	}
	cached := &x.transitions[(from*0x9e3779b97f4a7c15^op*0xbf58476d1ce4e5b9)>>(64-transitionCacheBits)]
	if cached.from == from && cached.op == op && x.sets.alive(cached.to) {
		return cached.to
	}
	var to uint64
	switch kind {
	case addHolder:
		to = x.setWithHolder(from, h)
	case removeHolder:
		to = x.setWithoutHolder(from, h)
	case removeDead:
		to = x.setWithoutDead(from)
	}
	*cached = cachedTransition{from, op, to}
	return to
}

// compareSeq compares a holder's sequence number with seq. Holder sets are sorted in this order.
func compareSeq[V any](h *Holder[V], seq uint64) int { return cmp.Compare(h.seq, seq) }

// setWithHolder returns the set from with h added, or from itself if it already contains h.
func (x *Index[V]) setWithHolder(from uint64, h *Holder[V]) uint64 {
	set := x.sets.get(from).holders
	i, held := slices.BinarySearchFunc(set, h.seq, compareSeq[V])
	if held {
		return from
	}
	return x.sets.intern(x.sets.metaOf(uint32(from)).hash+h.hash, set[:i], []*Holder[V]{h}, set[i:])
}

// setWithoutHolder returns the set from with h removed, or from itself if it does not contain h.
func (x *Index[V]) setWithoutHolder(from uint64, h *Holder[V]) uint64 {
	set := x.sets.get(from).holders
	i, held := slices.BinarySearchFunc(set, h.seq, compareSeq[V])
	if !held {
		return from
	}
	return x.sets.intern(x.sets.metaOf(uint32(from)).hash-h.hash, set[:i], nil, set[i+1:])
}

// setWithoutDead returns the set from with its dead holders removed.
func (x *Index[V]) setWithoutDead(from uint64) uint64 {
	set := x.sets.get(from).holders
	hash := x.sets.metaOf(uint32(from)).hash
	x.scratch = x.scratch[:0]
	for _, h := range set {
		if h.droppedAt.Load() != 0 {
			hash -= h.hash
		} else {
			x.scratch = append(x.scratch, h)
		}
	}
	return x.internScratch(hash) // returns from if no holder was dead
}

// internScratch returns the interned set of the holders in x.scratch. It clears x.scratch, so that the buffer does
// not prevent dead holders from being garbage collected.
func (x *Index[V]) internScratch(hash uint64) uint64 {
	to := x.sets.intern(hash, x.scratch, nil, nil)
	clear(x.scratch)
	x.scratch = x.scratch[:0]
	return to
}
