package chunks

// interner assigns small, reference-counted integer IDs to keys of type K, so that a row can refer to a large key in a
// few bits. Each ID also carries a value of type V. IDs start at 1, and differ between replicas.
//
// ID 0 means "not interned". entries[0] is always zero, so entries[ids[k]] is valid for an unknown key too.
type interner[K comparable, V any] struct {
	ids     map[K]uint32        // key -> ID
	entries []internEntry[K, V] // indexed by ID
	// reclaimable lists the IDs that had no references at some time since the last reclaim. It may contain duplicates,
	// and IDs that are referenced again.
	reclaimable []uint32
	freeIDs     []uint32 // reclaimed IDs that intern can assign again
}

// internEntry is the key, the value and the reference count behind one ID of an interner.
type internEntry[K comparable, V any] struct {
	key   K
	value V
	refs  int64 // number of references, or refsFree
}

// refsFree is the reference count of an ID that has been reclaimed.
const refsFree = -1

// newInterner returns an interner without any keys.
func newInterner[K comparable, V any]() interner[K, V] {
	return interner[K, V]{ids: map[K]uint32{}, entries: make([]internEntry[K, V], 1)}
}

// intern returns the ID of key, and assigns one if the key is new. It takes no reference, so the next reclaim frees a
// new ID unless the caller has taken one by then.
func (in *interner[K, V]) intern(key K) (id uint32, created bool) {
	if existing := in.ids[key]; existing != 0 {
		return existing, false
	}
	if last := len(in.freeIDs) - 1; last >= 0 {
		id = in.freeIDs[last]
		in.freeIDs = in.freeIDs[:last]
	} else {
		id = uint32(len(in.entries))
		in.entries = append(in.entries, internEntry[K, V]{})
	}
	in.entries[id] = internEntry[K, V]{key: key}
	in.ids[key] = id
	in.reclaimable = append(in.reclaimable, id)
	return id, true
}

// acquire interns key, increments its reference count and returns its ID.
func (in *interner[K, V]) acquire(key K) uint32 {
	id, _ := in.intern(key)
	in.entries[id].refs++
	return id
}

// release decrements the reference count of an ID. An ID without references remains valid until the next reclaim.
func (in *interner[K, V]) release(id uint32) {
	in.entries[id].refs--
	if in.entries[id].refs == 0 {
		in.reclaimable = append(in.reclaimable, id)
	}
}

// numAssigned returns the number of IDs that are assigned, including unreferenced IDs that are not yet reclaimed.
func (in *interner[K, V]) numAssigned() int { return len(in.entries) - 1 - len(in.freeIDs) }

// reclaim frees the IDs that have no references. If onFree is not nil, reclaim calls it with each freed ID, whose key
// and value are still readable.
func (in *interner[K, V]) reclaim(onFree func(id uint32)) {
	for _, id := range in.reclaimable {
		entry := &in.entries[id]
		if entry.refs != 0 {
			continue
		}
		entry.refs = refsFree
		if in.ids[entry.key] == id { // The key of a dropped holder may have a newer ID by now.
			delete(in.ids, entry.key)
		}
		in.freeIDs = append(in.freeIDs, id)
		if onFree != nil {
			onFree(id)
		}
	}
	in.reclaimable = in.reclaimable[:0]
}
