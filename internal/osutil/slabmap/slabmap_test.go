package slabmap

import (
	"encoding/binary"
	"math/rand/v2"
	"runtime"
	"testing"
)

// The map grows past the pages on the Go heap, and is compared with a Go map throughout.
func TestMap_MatchesAGoMap(t *testing.T) {
	type name struct {
		scope uint32
		hash  string
	}
	var m Map[uint64]

	// The model of m. A hidden record has been unlisted, but not deleted.
	listed := map[name]ID{}
	hidden := map[ID]name{}
	values := map[ID]uint64{}
	random := rand.New(rand.NewPCG(1, 2))
	for step := range uint64(300_000) {
		if step%50_000 == 0 {
			m.Reserve(int(step))
		}
		// Hashes of different lengths that differ only in trailing zeros are different keys.
		hash := append(binary.BigEndian.AppendUint16(nil, uint16(random.IntN(20_000))), make([]byte, 30)...)
		n := name{
			scope: MaxScope * random.Uint32N(2),            // 0 or MaxScope
			hash:  string(hash[:MaxHash-1+random.IntN(2)]), // 31 or 32 bytes
		}

		m.Prefetch([]Key{KeyOf(n.scope, n.hash)})
		id, value := m.Find(KeyOf(n.scope, n.hash))
		hasWrongValue := id != 0 && *value != values[id]
		if id != listed[n] || hasWrongValue {
			t.Fatalf("step %d: found record %d, want %d with value %d", step, id, listed[n], values[listed[n]])
		}

		// Insert a missing key. Of those that are found, unlist 10% and delete 20%.
		switch action := random.IntN(10); {
		case id == 0:
			id, value = m.Insert(KeyOf(n.scope, []byte(n.hash)))
			if *value != 0 || values[id] != 0 {
				t.Fatalf("step %d: the new record %d has the value %d or is in use", step, id, *value)
			}
			*value = step + 1
			values[id] = step + 1
			listed[n] = id
		case action == 0:
			m.Unlist(id)
			hidden[id] = n
			delete(listed, n)
		case action <= 2:
			m.Delete(id)
			delete(listed, n)
			delete(values, id)
		}
	}
	runtime.GC()
	if m.region == nil || m.Len() != len(values) {
		t.Fatalf("got %d records in %d pages, want %d in more than %d", m.Len(), len(m.pages), len(values), heapPages)
	}
	for id, n := range hidden {
		k := m.Key(id)
		if m.Listed(id) || k.Scope() != n.scope || string(k.Hash()) != n.hash || *m.At(id) != values[id] {
			t.Fatalf("the unlisted record %d has changed", id)
		}
		m.Delete(id)
	}
	count := 0
	for id := ID(1); id < m.Limit(); id++ {
		if m.Listed(id) {
			count++
		}
	}
	if count != len(listed) || m.Len() != count {
		t.Errorf("got %d listed records of %d, want %d", count, m.Len(), len(listed))
	}
}
