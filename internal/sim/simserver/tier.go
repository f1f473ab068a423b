package simserver

import "container/list"

// object identifies one rank's part of a chunk in one object group.
type object struct {
	model, hash string
	rank, group int
}

// entry is an object that is resident in a tier.
type entry struct {
	object
	shard     int  // Options.Shard of the server whose engine computed the data
	readLocks int  // L1 only
	temporary bool // L1 only: the object is deleted when its last read lock is released
	position  *list.Element
}

// tier is L1 or L2, with its objects in LRU order.
type tier struct {
	name, backend string
	capacity      int             // in objects; 0 means no limit
	keep          map[string]bool // hashes of the chunks that are exempt from eviction
	lru           list.List       // of *entry, least recently used first
	entries       map[object]*entry
}

func newTier(name, backend string, capacity int, keep map[string]bool) *tier {
	return &tier{name: name, backend: backend, capacity: capacity, keep: keep, entries: map[object]*entry{}}
}

// add inserts an object that is not resident, as the most recently used one.
func (t *tier) add(o object, shard int) *entry {
	e := &entry{object: o, shard: shard}
	e.position = t.lru.PushBack(e)
	t.entries[o] = e
	return e
}

// touch marks an object as the most recently used one, if it is resident.
func (t *tier) touch(o object) {
	if e := t.entries[o]; e != nil {
		t.lru.MoveToBack(e.position)
	}
}

// remove deletes an object and reports whether it was resident.
func (t *tier) remove(o object) bool {
	e := t.entries[o]
	if e == nil {
		return false
	}
	t.lru.Remove(e.position)
	delete(t.entries, o)
	return true
}

// evictionCandidates returns up to n of the least recently used objects that are neither locked nor exempt.
func (t *tier) evictionCandidates(n int) []object {
	var candidates []object
	for at := t.lru.Front(); at != nil && len(candidates) < n; at = at.Next() {
		e := at.Value.(*entry)
		if e.readLocks == 0 && !t.keep[e.hash] {
			candidates = append(candidates, e.object)
		}
	}
	return candidates
}

// copyFrom adds the objects of another tier, in their LRU order.
func (t *tier) copyFrom(other *tier) {
	for at := other.lru.Front(); at != nil; at = at.Next() {
		e := at.Value.(*entry)
		t.add(e.object, e.shard)
	}
}
