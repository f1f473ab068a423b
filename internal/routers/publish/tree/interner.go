package tree

// interner gives each distinct key a small number and a value, for as long as something refers to it. Nodes store the
// number instead of a pointer. The number 0 is never used.
type interner[K comparable, V any] struct {
	ids     map[K]uint32
	entries []interned[K, V] // by number, minus 1
	free    []uint32
}

type interned[K comparable, V any] struct {
	key   K
	value V
	refs  int
}

// acquire adds a reference to a key and returns its number. It calls newValue if the key is new.
func (in *interner[K, V]) acquire(key K, newValue func() V) uint32 {
	id, known := in.ids[key]
	if !known {
		if last := len(in.free) - 1; last >= 0 {
			id = in.free[last]
			in.free = in.free[:last]
		} else {
			in.entries = append(in.entries, interned[K, V]{})
			id = uint32(len(in.entries))
		}
		if in.ids == nil {
			in.ids = map[K]uint32{}
		}
		in.ids[key] = id
		in.entries[id-1] = interned[K, V]{key: key, value: newValue()}
	}
	in.retain(id)
	return id
}

// retain adds a reference to a number that is in use.
func (in *interner[K, V]) retain(id uint32) { in.entries[id-1].refs++ }

// release drops a reference. After the last one, the number may be reused.
func (in *interner[K, V]) release(id uint32) {
	e := &in.entries[id-1]
	e.refs--
	if e.refs == 0 {
		delete(in.ids, e.key)
		*e = interned[K, V]{}
		in.free = append(in.free, id)
	}
}

// get returns the value of a number that is in use. The pointer is valid until the next acquire or release.
func (in *interner[K, V]) get(id uint32) *V { return &in.entries[id-1].value }
