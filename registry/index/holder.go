package index

import "sync/atomic"

// State says how readers treat a holder.
type State uint32

const (
	Visible State = iota // lookups include the holder
	Hidden               // lookups skip the holder, for example while a full sync fills it
	Dead                 // the holder was dropped, and Sweep will remove its entries
)

// Holder is an owner of keys. V is the caller's own value for the owner; it is set once,
// by NewHolder.
//
// Concurrency: every method may be called from any goroutine. The writer publishes Count
// and Sum at the end of each call. The two values are stored separately, so a concurrent reader may see
// one of them newer than the other.
type Holder[V any] struct {
	V V

	seq  uint64 // creation order; the sort key of holder sets
	hash uint64 // the holder's contribution to the hash of a set

	hidden    atomic.Bool
	droppedAt atomic.Uint64 // Index.clock when the holder was dropped; 0 before that
	count     atomic.Int64
	sum       atomic.Uint64
}

// State returns the holder's current state.
func (h *Holder[V]) State() State {
	switch {
	case h.droppedAt.Load() != 0:
		return Dead
	case h.hidden.Load():
		return Hidden
	}
	return Visible
}

// Visible reports whether lookups include the holder.
func (h *Holder[V]) Visible() bool { return h.droppedAt.Load() == 0 && !h.hidden.Load() }

// Count returns how many keys are held; 0 once dropped.
func (h *Holder[V]) Count() int64 { return h.count.Load() }

// Sum returns the wrapping sum of KeySum over the keys held, 0 once dropped: it is
// equal for equal sets of keys, in whatever order they came.
func (h *Holder[V]) Sum() uint64 { return h.sum.Load() }

// addTotals adds deltas to the holder's published count and sum. Writer only.
func (h *Holder[V]) addTotals(count int64, sum uint64) {
	h.count.Store(h.count.Load() + count)
	h.sum.Store(h.sum.Load() + sum)
}
