// Package leaderrpc is what both planes need to tell the leader who is alive: each replica notes whom it has
// heard from, and reports that to the leader, which answers from memory.
//
// Callers: coordinator/liveness and ingest. Any goroutine may use Notes.
package leaderrpc

import "sync"

// Most is how many notes are kept: twice as many as workers can be registered.
const Most = 1 << 17

// Notes are the signs of life since the last report.
type Notes[K comparable, S any] struct {
	Both func(old, next S) S // what two signs say together
	mu   sync.Mutex
	all  map[K]S
}

// Note adds a sign, and reports whether there was room.
func (n *Notes[K, S]) Note(who K, s S) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old, known := n.all[who]; known {
		s = n.Both(old, s)
	}
	return n.set(who, s)
}

// Take removes and returns all notes.
func (n *Notes[K, S]) Take() map[K]S {
	n.mu.Lock()
	defer n.mu.Unlock()
	taken := n.all
	n.all = nil
	return taken
}

// PutBack adds notes that were taken and did not arrive. It does no harm if they did.
func (n *Notes[K, S]) PutBack(taken map[K]S) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for who, s := range taken {
		if next, known := n.all[who]; known {
			s = n.Both(s, next)
		}
		n.set(who, s)
	}
}

func (n *Notes[K, S]) set(who K, s S) bool {
	if n.all == nil {
		n.all = map[K]S{}
	}
	if _, known := n.all[who]; !known && len(n.all) >= Most {
		return false
	}
	n.all[who] = s
	return true
}
