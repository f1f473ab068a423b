package chunks

import "slices"

// smallestN selects the smallest items of a stream (a top-k selection). It buffers up to twice the limit, and then
// sorts the buffer and discards the larger half. Set limit and compare before use.
type smallestN[T any] struct {
	limit   int              // number of items to select
	compare func(a, b T) int // sort order, as for slices.SortFunc
	items   []T              // buffer; sorted only up to limit, and only if full is true
	// full is true once a sort has found at least limit items. From then on, items[limit-1] is the threshold: only
	// smaller items can still be selected.
	full bool
}

// accepts reports whether add would keep an item. It lets the caller skip building an item that would be discarded.
func (s *smallestN[T]) accepts(item T) bool {
	return s.limit > 0 && (!s.full || s.compare(item, s.items[s.limit-1]) < 0)
}

// add offers an item to the selection, and discards it if enough smaller items are known.
func (s *smallestN[T]) add(item T) {
	if !s.accepts(item) {
		return
	}
	s.items = append(s.items, item)
	if len(s.items) >= 2*s.limit {
		s.sorted()
	}
}

// sorted discards all but the smallest s.limit items, and returns those in ascending order. The result aliases s.items.
func (s *smallestN[T]) sorted() []T {
	slices.SortFunc(s.items, s.compare)
	if s.limit > 0 && len(s.items) >= s.limit {
		s.items = s.items[:s.limit]
		s.full = true
	}
	return s.items
}
