package tokenizer

import (
	"cmp"
	"container/heap"
)

// bpe merges bytes into tokens, pair by pair.
type bpe struct {
	vocab  map[string]int64 // ids by the tokens' bytes
	texts  map[string]int64 // ids by the tokens' texts in the file; only while that is loaded
	bytes  [256]int64       // ids of the single bytes
	merges map[pair]merge
	// whole means that a word that is a token itself is not split and merged, because its
	// merges might lead to something else.
	whole bool
}

type pair struct{ left, right int64 }

type merge struct {
	rank int // the lowest rank is merged first
	id   int64
}

// append appends a word's ids.
func (b *bpe) append(ids []int64, word string) []int64 {
	if id, known := b.vocab[word]; known && (b.whole || len(word) == 1) {
		return append(ids, id)
	}
	w := joining{bpe: b, parts: make([]part, len(word))}
	for i := range len(word) {
		w.parts[i] = part{id: b.bytes[word[i]], prev: i - 1, next: i + 1}
	}
	w.parts[len(word)-1].next = -1
	for i := range w.parts {
		w.propose(i)
	}
	for w.Len() > 0 {
		w.join(heap.Pop(&w).(proposal))
	}
	for i := 0; i >= 0; i = w.parts[i].next {
		ids = append(ids, w.parts[i].id)
	}
	return ids
}

// joining is a word that is being merged: a list of its parts, and the pairs that could be
// merged.
type joining struct {
	bpe   *bpe
	parts []part
	heap  []proposal
}

type part struct {
	id         int64
	prev, next int // -1 at the ends; prev is -2 once the part has been merged into the previous one
}

// gone marks a part that is no longer in the list.
const gone = -2

// proposal is a possible merge of a part with the next one. It is void if one of them has
// been merged with something else.
type proposal struct {
	merge
	pair pair
	at   int
}

// propose adds the pair that begins at a part, if there is a merge for it.
func (w *joining) propose(at int) {
	next := w.parts[at].next
	if next < 0 {
		return
	}
	p := pair{w.parts[at].id, w.parts[next].id}
	if m, known := w.bpe.merges[p]; known {
		heap.Push(w, proposal{m, p, at})
	}
}

func (w *joining) join(p proposal) {
	left := &w.parts[p.at]
	if left.prev == gone || left.id != p.pair.left || left.next < 0 || w.parts[left.next].id != p.pair.right {
		return
	}
	right := &w.parts[left.next]
	left.id = p.id
	left.next = right.next
	right.prev = gone
	if left.next >= 0 {
		w.parts[left.next].prev = p.at
	}
	w.propose(p.at)
	if left.prev >= 0 {
		w.propose(left.prev)
	}
}

// The proposals are a heap, ordered by rank and, within a rank, from left to right.

func (w *joining) Len() int { return len(w.heap) }
func (w *joining) Less(i, j int) bool {
	a, b := &w.heap[i], &w.heap[j]
	return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.at, b.at)) < 0
}
func (w *joining) Swap(i, j int) { w.heap[i], w.heap[j] = w.heap[j], w.heap[i] }
func (w *joining) Push(x any)    { w.heap = append(w.heap, x.(proposal)) }
func (w *joining) Pop() any {
	last := len(w.heap) - 1
	x := w.heap[last]
	w.heap = w.heap[:last]
	return x
}
