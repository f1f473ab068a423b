// Package turns lets goroutines take turns on sets of keys, in the order of their arrival.
package turns

import (
	"slices"
	"sync"
)

// Queues has a FIFO queue for each key. A caller joins the queues of all its keys at once, and has its turn when it is
// first in all of them. It therefore also waits for an earlier caller that is still waiting itself, so that callers
// neither starve nor deadlock. V describes a caller to the others. The zero value is ready for concurrent use.
type Queues[K comparable, V any] struct {
	mu    sync.Mutex
	byKey map[K][]*Place[K, V]
}

// Place is a caller's position in its queues.
type Place[K comparable, V any] struct {
	value  V
	keys   []K
	behind int // the number of queues in which it is not first
	turn   chan struct{}
}

// Turn returns a channel that is closed when the turn begins.
func (p *Place[K, V]) Turn() <-chan struct{} { return p.turn }

// Join takes the last place in the queues of keys, which must be distinct and must not change. The caller must call
// Leave.
func (q *Queues[K, V]) Join(value V, keys ...K) *Place[K, V] {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.byKey == nil {
		q.byKey = map[K][]*Place[K, V]{}
	}
	p := &Place[K, V]{value: value, keys: keys, turn: make(chan struct{})}
	for _, key := range keys {
		p.behind += min(len(q.byKey[key]), 1)
		q.byKey[key] = append(q.byKey[key], p)
	}
	if p.behind == 0 {
		close(p.turn)
	}
	return p
}

// Leave gives up a place. It is idempotent.
func (q *Queues[K, V]) Leave(p *Place[K, V]) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, key := range p.keys {
		i := slices.Index(q.byKey[key], p)
		rest := slices.Delete(q.byKey[key], i, i+1)
		if len(rest) == 0 {
			delete(q.byKey, key)
			continue
		}
		q.byKey[key] = rest
		if next := rest[0]; i == 0 {
			next.behind--
			if next.behind == 0 {
				close(next.turn)
			}
		}
	}
	p.keys = nil
}

// First returns the caller that is first in the queue of key, or the zero value if that is empty.
func (q *Queues[K, V]) First(key K) (value V) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if queue := q.byKey[key]; len(queue) > 0 {
		return queue[0].value
	}
	return value
}

// Contains reports whether a caller in the queue of key matches. matches must not use q.
func (q *Queues[K, V]) Contains(key K, matches func(V) bool) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.ContainsFunc(q.byKey[key], func(p *Place[K, V]) bool { return matches(p.value) })
}

// HasNeighbor reports whether another caller in one of the queues of p matches. matches must not use q.
func (q *Queues[K, V]) HasNeighbor(p *Place[K, V], matches func(V) bool) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.ContainsFunc(p.keys, func(key K) bool {
		return slices.ContainsFunc(q.byKey[key], func(other *Place[K, V]) bool {
			return other != p && matches(other.value)
		})
	})
}
