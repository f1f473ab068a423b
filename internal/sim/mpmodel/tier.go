package mpmodel

import (
	"container/list"
	"iter"
)

// Tier is LMCache's name for a tier.
type Tier string

// The tiers.
const (
	L1 Tier = "l1"
	L2 Tier = "l2"
)

// l1Backend is the backend of L1 in events and in the status.
const l1Backend = "dram"

// entry is an object that is resident in a tier.
type entry struct {
	Object
	shard     int  // Config.Shard of the server whose engine computed the data
	readLocks int  // L1 only
	temporary bool // L1 only: the object is deleted when its last read lock is released
	position  *list.Element
}

// tier holds the objects of L1 or L2 in LRU order.
type tier struct {
	name     Tier
	capacity int             // in objects; 0 means no limit
	keep     map[string]bool // hashes of the chunks that are exempt from eviction
	lru      list.List       // of *entry, least recently used first
	entries  map[Object]*entry
}

func newTier(name Tier, capacity int, keep map[string]bool) *tier {
	return &tier{name: name, capacity: capacity, keep: keep, entries: map[Object]*entry{}}
}

// add inserts an object that is not resident, as the most recently used one.
func (t *tier) add(o Object, shard int) *entry {
	e := &entry{Object: o, shard: shard}
	e.position = t.lru.PushBack(e)
	t.entries[o] = e
	return e
}

// touch marks an object as the most recently used one, if it is resident.
func (t *tier) touch(o Object) {
	if e := t.entries[o]; e != nil {
		t.lru.MoveToBack(e.position)
	}
}

// remove deletes an object and returns its entry, or nil if it was not resident.
func (t *tier) remove(o Object) *entry {
	e := t.entries[o]
	if e != nil {
		t.lru.Remove(e.position)
		delete(t.entries, o)
	}
	return e
}

// all yields the entries, least recently used first.
func (t *tier) all() iter.Seq[*entry] {
	return func(yield func(*entry) bool) {
		for at := t.lru.Front(); at != nil && yield(at.Value.(*entry)); at = at.Next() {
		}
	}
}

// evictionCandidates returns up to n of the least recently used objects that are neither locked nor exempt.
func (t *tier) evictionCandidates(n int) []Object {
	var candidates []Object
	for e := range t.all() {
		if len(candidates) >= n {
			break
		}
		if e.readLocks == 0 && !t.keep[e.Hash] {
			candidates = append(candidates, e.Object)
		}
	}
	return candidates
}

// copyFrom adds the objects of another tier, in their LRU order.
func (t *tier) copyFrom(other *tier) {
	for e := range other.all() {
		t.add(e.Object, e.shard)
	}
}
