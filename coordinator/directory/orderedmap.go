package directory

import (
	"fmt"
	"iter"
	"slices"
)

// list holds values by key, in the order in which they came. A value never changes: another one takes its place. So a
// capture has the pointers alone.
type list[K comparable, V any] struct {
	places map[K]int
	values []*V // nil: removed

	// bytes is the sum of nameBytes over the values, if V implements named. It is valid unless bytesStale is set.
	bytes      int
	bytesStale bool
}

// named is a value whose strings count toward a byte limit.
type named interface{ nameBytes() int }

// nameBytesOf returns the bytes that a value counts toward a byte limit, or 0 for nil.
func nameBytesOf[V any](v *V) int {
	if n, ok := any(v).(named); ok && v != nil {
		return n.nameBytes()
	}
	return 0
}

// nameBytes returns the sum of nameBytes over the values. The caller holds the directory's lock for writing.
func (l *list[K, V]) nameBytes() int {
	if l.bytesStale {
		l.bytes = 0
		for v := range l.each() {
			l.bytes += nameBytesOf(v)
		}
		l.bytesStale = false
	}
	return l.bytes
}

func (l *list[K, V]) len() int { return len(l.places) }

func (l *list[K, V]) has(k K) bool { _, ok := l.places[k]; return ok }

// get returns a value to be read only.
func (l *list[K, V]) get(k K) (*V, bool) {
	if i, ok := l.places[k]; ok {
		return l.values[i], true
	}
	return nil, false
}

// change returns a new value for a key that is there, to be changed as long as the caller has the lock.
func (l *list[K, V]) change(k K) *V {
	value := &l.values[l.places[k]]
	changed := **value
	*value = &changed
	l.bytesStale = true
	return &changed
}

// set adds a key, or changes its value.
func (l *list[K, V]) set(k K, v V) {
	i, known := l.places[k]
	if !known {
		if l.places == nil {
			l.places = map[K]int{}
		}
		i = len(l.values)
		l.places[k], l.values = i, append(l.values, nil)
	}
	l.bytes += nameBytesOf(&v) - nameBytesOf(l.values[i])
	l.values[i] = &v
}

func (l *list[K, V]) remove(k K) {
	i, known := l.places[k]
	if !known {
		return
	}
	l.bytes -= nameBytesOf(l.values[i])
	l.values[i] = nil
	if delete(l.places, k); len(l.values) > 2*len(l.places) {
		left, places := make([]*V, 0, len(l.places)), make([]int, len(l.values))
		for i, v := range l.values {
			if places[i] = len(left); v != nil {
				left = append(left, v)
			}
		}
		for k, i := range l.places {
			l.places[k] = places[i]
		}
		l.values = left
	}
}

// capture returns the values as they are now, without their keys. Any goroutine may read them.
func (l *list[K, V]) capture() list[K, V] { return list[K, V]{values: slices.Clone(l.values)} }

// listed captures a list of the directory. Whoever reads all of it does so without the lock, for
// which heartbeats would have to wait.
func listed[K comparable, V any](d *Directory, l *list[K, V]) *list[K, V] {
	d.mu.RLock()
	defer d.mu.RUnlock()
	c := l.capture()
	return &c
}

// each yields the values, to be read only.
func (l *list[K, V]) each() iter.Seq[*V] {
	return func(yield func(*V) bool) {
		for _, v := range l.values {
			if v != nil && !yield(v) {
				return
			}
		}
	}
}

func (l *list[K, V]) all() []V {
	all := make([]V, 0, len(l.values))
	for v := range l.each() {
		all = append(all, *v)
	}
	return all
}

// load adds values to an empty list.
func (l *list[K, V]) load(what string, all []V, most int, key func(*V) K) error {
	if len(all) > most {
		return fmt.Errorf("%d times a %s, limit %d", len(all), what, most)
	}
	for i := range all {
		k := key(&all[i])
		if l.has(k) {
			return fmt.Errorf("%s %v twice", what, k)
		}
		l.set(k, all[i])
	}
	return nil
}
