package directory

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/internal/order"
)

// LMCache has one count for each chunk, which is the sum of the counted pins here. This file decides which of them
// loses a count, without visiting the others. The choice depends only on the state, so it survives a snapshot.

// countHolders lists the counted pins that have a count of a chunk, by the revisions of their creation. It is sorted,
// and the pins that end with the chunk have endsHere set, so the last element is the one that should lose a count.
type countHolders []uint64

const endsHere = 1 << 63

// update adds (+1) or removes (-1) a counted pin as a holder of its i-th chunk.
func (h *countHolders) update(o *PinObject, i int, sign int64) {
	holder := o.Created
	if i == o.numChunks()-1 {
		holder |= endsHere
	}
	switch at, _ := slices.BinarySearch(*h, holder); {
	case sign > 0:
		*h = slices.Insert(*h, at, holder)
	case len(*h) == 1:
		*h = nil
	default:
		*h = slices.Delete(*h, at, at+1)
	}
}

// best returns the newest pin that ends with the chunk, or else the newest one. The list must not be empty.
func (h countHolders) best() (created uint64, endsWithChunk bool) {
	holder := h[len(h)-1]
	return holder &^ endsHere, holder&endsHere != 0
}

// allNewerThan reports whether there are holders, and none of them existed at a revision.
func (h countHolders) allNewerThan(revision uint64) bool {
	return len(h) > 0 && !slices.ContainsFunc(h, func(holder uint64) bool { return holder&^endsHere <= revision })
}

// holdersOf returns the holders of a chunk in a scope from sharedScope.
func (t *pinTable) holdersOf(shared *PinScope, hash []byte) countHolders {
	if chunk, found := t.chunks.get(chunkRef{scope: shared, hash: string(hash)}); found {
		return chunk.holders
	}
	return nil
}

// bestHolder returns the counted pin that should lose a count of a chunk. There must be one.
func (t *pinTable) bestHolder(shared *PinScope, hash []byte) *PinObject {
	created, _ := t.holdersOf(shared, hash).best()
	o, _ := t.objects.get(t.counted[created])
	return o
}

// heldChunks separates the chunks that counted pins hold from the rest. The former begin with the chunk that says most
// about which pin is meant: the end of a chat has one holder, and its system prompt has thousands.
func (t *pinTable) heldChunks(shared *PinScope, hashes [][]byte) (held, rest [][]byte) {
	type candidate struct {
		hash    []byte
		holders int
		endsPin bool
	}
	var candidates []candidate
	for _, hash := range hashes {
		if holders := t.holdersOf(shared, hash); len(holders) > 0 {
			_, endsPin := holders.best()
			candidates = append(candidates, candidate{hash, len(holders), endsPin})
		} else {
			rest = append(rest, hash)
		}
	}
	slices.SortStableFunc(candidates, func(a, b candidate) int {
		return cmp.Or(a.holders-b.holders, order.TrueFirst(a.endsPin, b.endsPin))
	})
	for _, c := range candidates {
		held = append(held, c.hash)
	}
	return held, rest
}

// takeFromCountedPins takes one count of each chunk from the counted pins of a scope, and returns the chunks that have
// none there. own, which may be nil, goes first. A pin that loses one count loses all that are due.
//
// Cost: linear in the chunks that are named, and in those of the pins that change.
func (t *pinTable) takeFromCountedPins(scope *PinScope, hashes [][]byte, own *PinObject) (rest [][]byte) {
	shared := t.sharedScope(*scope)
	held, rest := t.heldChunks(shared, hashes)
	due := make(map[string]bool, len(held))
	for _, hash := range held {
		due[string(hash)] = true
	}
	takeFrom := func(o *PinObject) {
		counts := slices.Clone(o.Counts)
		for i, count := range counts {
			if count > 0 && due[string(o.hash(i))] {
				counts[i]--
				delete(due, string(o.hash(i)))
			}
		}
		t.setCounts(o, counts)
	}
	if own != nil {
		takeFrom(own)
	}
	for _, hash := range held {
		if due[string(hash)] {
			takeFrom(t.bestHolder(shared, hash))
		}
	}
	return rest
}

// clearCounts takes all counts of some chunks from the counted pins of a scope that existed at a revision.
func (t *pinTable) clearCounts(scope *PinScope, hashes [][]byte, revision uint64) {
	shared := t.sharedScope(*scope)
	named, affected := map[string]bool{}, map[uint64]bool{}
	for _, hash := range hashes {
		named[string(hash)] = true
		for _, holder := range t.holdersOf(shared, hash) {
			if created := holder &^ endsHere; created <= revision {
				affected[created] = true
			}
		}
	}
	// The newest pins are at the ends of the lists, where they are cheapest to remove.
	for _, created := range slices.Backward(slices.Sorted(maps.Keys(affected))) {
		o, _ := t.objects.get(t.counted[created])
		counts := slices.Clone(o.Counts)
		for i := range counts {
			if named[string(o.hash(i))] {
				counts[i] = 0
			}
		}
		t.setCounts(o, counts)
	}
}
