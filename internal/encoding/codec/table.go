package codec

// Table numbers values in order of their first use, so that an entry names each only once.
type Table[T comparable] struct {
	All    []T
	places map[T]uint64
	last   T // caches the previous value, which usually repeats
	at     uint64
}

// maxKept is how many values a table keeps its memory for: a map never shrinks, and clearing a huge
// one for every small entry is slow.
const maxKept = 1 << 12

// Place returns the index of a value, adding the value if necessary, and reports whether the value is new.
func (t *Table[T]) Place(v T) (at uint64, isNew bool) {
	if len(t.All) > 0 && v == t.last {
		return t.at, false
	}
	at, known := t.places[v]
	if !known {
		if t.places == nil {
			t.places = make(map[T]uint64)
		}
		at = uint64(len(t.All))
		t.places[v] = at
		t.All = append(t.All, v)
	}
	t.last = v
	t.at = at
	return at, !known
}

// Ref encodes or decodes a value as its index in a table. It reports whether encoding added the value to the table.
func Ref[T comparable](f *Fields, what string, t *Table[T], v *T) (isNew bool) {
	if f.In == nil {
		at, isNew := t.Place(*v)
		f.number(at)
		return isNew
	}
	if i := f.In.Index(what, len(t.All)); f.In.Err == nil {
		*v = t.All[i]
	}
	return false
}

// Reset empties the table for another entry.
func (t *Table[T]) Reset() {
	if len(t.All) > maxKept {
		*t = Table[T]{}
		return
	}
	clear(t.places)
	clear(t.All)
	t.All = t.All[:0]
}
