package directory

import (
	"fmt"
	"iter"
	"slices"
)

// orderedMap is a map that iterates in insertion order, which is the same on all replicas. Its values are
// copy-on-write: an update stores a new pointer, so capture has to copy only pointers. The zero value is empty.
//
// Concurrency: Directory.mu guards the map.
type orderedMap[K comparable, V any] struct {
	indexOf map[K]int // key -> index in slots
	slots   []*V      // values in insertion order; nil where a value was removed

	// cachedNameBytes is the sum of nameBytes over the values. It is valid unless nameBytesStale is set.
	cachedNameBytes int
	nameBytesStale  bool
}

// nameSizer is implemented by values whose strings count toward a byte limit.
type nameSizer interface {
	// nameBytes returns the total length of the value's strings.
	nameBytes() int
}

// nameBytesOf returns the bytes that a value counts toward a byte limit: 0 if it is nil or not a nameSizer.
func nameBytesOf[V any](value *V) int {
	if sizer, ok := any(value).(nameSizer); ok && value != nil {
		return sizer.nameBytes()
	}
	return 0
}

// nameBytes returns the total length of the strings in all values. The caller holds Directory.mu for writing.
func (m *orderedMap[K, V]) nameBytes() int {
	if m.nameBytesStale {
		m.cachedNameBytes = 0
		for value := range m.each() {
			m.cachedNameBytes += nameBytesOf(value)
		}
		m.nameBytesStale = false
	}
	return m.cachedNameBytes
}

// len returns the number of keys.
func (m *orderedMap[K, V]) len() int { return len(m.indexOf) }

// has reports whether the map contains a key.
func (m *orderedMap[K, V]) has(key K) bool {
	_, found := m.indexOf[key]
	return found
}

// get returns the value for a key. The caller must not modify the value; see edit.
func (m *orderedMap[K, V]) get(key K) (*V, bool) {
	if i, found := m.indexOf[key]; found {
		return m.slots[i], true
	}
	return nil, false
}

// edit replaces the value of an existing key with a shallow copy and returns the copy. The caller may modify the copy
// until it releases Directory.mu.
func (m *orderedMap[K, V]) edit(key K) *V {
	i := m.indexOf[key]
	edited := *m.slots[i]
	m.slots[i] = &edited
	m.nameBytesStale = true
	return &edited
}

// set appends a new key, or replaces the value of an existing key without changing its position.
func (m *orderedMap[K, V]) set(key K, value V) {
	i, found := m.indexOf[key]
	if !found {
		if m.indexOf == nil {
			m.indexOf = map[K]int{}
		}
		i = len(m.slots)
		m.indexOf[key] = i
		m.slots = append(m.slots, nil)
	}
	m.cachedNameBytes += nameBytesOf(&value) - nameBytesOf(m.slots[i])
	m.slots[i] = &value
}

// remove removes a key if the map contains it. Removing the current key during each is safe.
func (m *orderedMap[K, V]) remove(key K) {
	i, found := m.indexOf[key]
	if !found {
		return
	}
	m.cachedNameBytes -= nameBytesOf(m.slots[i])
	m.slots[i] = nil
	delete(m.indexOf, key)
	if len(m.slots) > 2*len(m.indexOf) {
		m.compact()
	}
}

// compact moves the values into a new slice without empty slots.
func (m *orderedMap[K, V]) compact() {
	compacted := make([]*V, 0, len(m.indexOf))
	newIndex := make([]int, len(m.slots))
	for i, value := range m.slots {
		newIndex[i] = len(compacted)
		if value != nil {
			compacted = append(compacted, value)
		}
	}
	for key, i := range m.indexOf {
		m.indexOf[key] = newIndex[i]
	}
	m.slots = compacted
}

// capture returns a point-in-time view of the values, which any goroutine may read without a lock. The view has no
// keys, so it supports only each and toSlice.
func (m *orderedMap[K, V]) capture() orderedMap[K, V] {
	return orderedMap[K, V]{slots: slices.Clone(m.slots)}
}

// each yields the values in insertion order. The caller must not modify them.
func (m *orderedMap[K, V]) each() iter.Seq[*V] {
	return func(yield func(*V) bool) {
		for _, value := range m.slots {
			if value != nil && !yield(value) {
				return
			}
		}
	}
}

// toSlice returns shallow copies of the values in insertion order.
func (m *orderedMap[K, V]) toSlice() []V {
	values := make([]V, 0, len(m.slots))
	for value := range m.each() {
		values = append(values, *value)
	}
	return values
}

// load fills an empty map with the values of a snapshot. It returns an error if there are more than limit values, or
// if two values have the same key. kind names the values in that error.
func (m *orderedMap[K, V]) load(kind string, values []V, limit int, keyOf func(*V) K) error {
	if len(values) > limit {
		return fmt.Errorf("%d %s records exceed the limit of %d", len(values), kind, limit)
	}
	for i := range values {
		key := keyOf(&values[i])
		if m.has(key) {
			return fmt.Errorf("%s %v is listed twice", kind, key)
		}
		m.set(key, values[i])
	}
	return nil
}
