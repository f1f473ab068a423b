package slabmap

import (
	"hash/maphash"
	"math/bits"
	"unsafe"

	"github.com/kvctrl/kvctrl/internal/osutil/hugemem"
)

const (
	// MaxHash is the length of the longest hash in a Key, in bytes.
	MaxHash = 32
	// MaxScope is the largest scope in a Key.
	MaxScope = 1<<(32-scopeShift) - 1

	recordsPerPage = 2048
	// heapPages is the number of pages that are allocated on the Go heap, so that a small Map maps no memory.
	heapPages = 2
)

// The bits of Key.meta, from the lowest: the length of the hash, the flag of a record that Unlist has hidden, and the
// scope.
const (
	lengthMask = 1<<6 - 1
	unlisted   = 1 << 6
	scopeShift = 7
)

// ID identifies a record. IDs are small, and are reused after Delete. 0 means no record.
type ID uint32

// Key is a hash within a scope, such as a tenant.
type Key struct {
	hash [MaxHash]byte
	meta uint32
}

// KeyOf returns the key for a hash of at most MaxHash bytes and a scope of at most MaxScope.
func KeyOf[H string | []byte](scope uint32, hash H) (k Key) {
	if len(hash) > MaxHash || scope > MaxScope {
		panic("bug: the hash or the scope is too large for a key")
	}
	k.meta = scope<<scopeShift | uint32(copy(k.hash[:], hash))
	return k
}

// Scope returns the key's scope.
func (k *Key) Scope() uint32 { return k.meta >> scopeShift }

// Hash returns the key's hash, which shares the key's memory.
func (k *Key) Hash() []byte { return k.hash[:k.meta&lengthMask] }

type record[V any] struct {
	key Key
	// next is the next record in the same bucket or, for a free record, in the free list.
	next  ID
	value V
}

// freeKey is the key of a free record. No hash has its length.
var freeKey = Key{meta: unlisted | lengthMask}

// shard is a part of the hash table. Shards grow separately, so that no insertion takes long.
type shard struct {
	buckets []ID // the first record of each chain; the length is 0 or a power of two
	count   int
}

// Map maps keys to values of type V, which must not contain pointers. The zero value is an empty map.
//
// A pointer that a method returns is valid until its record is deleted, and only while the Map is reachable.
//
// Concurrency: methods that do not modify the Map may be called concurrently.
type Map[V any] struct {
	seed     maphash.Seed // random, because clients choose the hashes
	shards   [256]shard
	pages    []*[recordsPerPage]record[V]
	region   *hugemem.Region // owns the pages after heapPages, and the buckets of large shards
	last     ID              // the highest ID that has been allocated
	freeList ID
	count    int
}

// Len returns the number of records, including unlisted ones.
func (m *Map[V]) Len() int { return m.count }

// Limit returns one more than the highest ID that has been in use.
func (m *Map[V]) Limit() ID { return m.last + 1 }

func (m *Map[V]) record(id ID) *record[V] { return &m.pages[id/recordsPerPage][id%recordsPerPage] }

// At returns the value of the record with an ID from 1 to below Limit. The value of a deleted record is zero.
func (m *Map[V]) At(id ID) *V { return &m.record(id).value }

// Key returns the key of a record that has not been deleted.
func (m *Map[V]) Key(id ID) *Key { return &m.record(id).key }

// Listed reports whether an ID from 1 to below Limit belongs to a record that Find returns.
func (m *Map[V]) Listed(id ID) bool { return m.record(id).key.meta&unlisted == 0 }

// locate returns the shard of a key, and the number that selects its bucket.
func (m *Map[V]) locate(k *Key) (*shard, uint64) {
	sum := maphash.Comparable(m.seed, *k)
	return &m.shards[sum>>56], sum
}

func (s *shard) bucket(sum uint64) *ID { return &s.buckets[sum&uint64(len(s.buckets)-1)] }

// Prefetch loads the memory that a Find of each key reads first. The cache misses overlap, so this is faster than
// incurring them one by one. The result is meaningless; it only keeps the compiler from removing the loads.
//
//go:noinline
func (m *Map[V]) Prefetch(keys []Key) (touched ID) {
	const group = 32
	for ; len(keys) > 0 && m.count > 0; keys = keys[min(group, len(keys)):] {
		var buckets [group]*ID
		var first [group]ID
		count := 0
		for i := range keys[:min(group, len(keys))] {
			if s, sum := m.locate(&keys[i]); s.count > 0 {
				buckets[count] = s.bucket(sum)
				count++
			}
		}
		for i, bucket := range buckets[:count] {
			first[i] = *bucket
		}
		for _, id := range first[:count] {
			touched += m.record(id).next
		}
	}
	return touched
}

// Find returns the record with a key, or 0 and nil.
func (m *Map[V]) Find(k Key) (ID, *V) {
	if m.count == 0 {
		return 0, nil
	}
	s, sum := m.locate(&k)
	if s.count == 0 {
		return 0, nil
	}
	for id := *s.bucket(sum); id != 0; {
		r := m.record(id)
		if r.key == k {
			return id, &r.value
		}
		id = r.next
	}
	return 0, nil
}

// Insert adds a record with a zero value for a key that Find does not return.
func (m *Map[V]) Insert(k Key) (ID, *V) {
	id := m.allocate()
	s, sum := m.locate(&k)
	if s.count >= len(s.buckets) {
		m.grow(s, max(2*len(s.buckets), 4))
	}
	r := m.record(id)
	bucket := s.bucket(sum)
	r.key = k
	r.next = *bucket
	*bucket = id
	s.count++
	m.count++
	return id, &r.value
}

func (m *Map[V]) allocate() ID {
	if id := m.freeList; id != 0 {
		m.freeList = m.record(id).next
		return id
	}
	m.last++
	if int(m.last/recordsPerPage) == len(m.pages) {
		m.addPage()
	}
	return m.last
}

func (m *Map[V]) init() {
	if m.region == nil {
		m.seed = maphash.MakeSeed()
		m.region = hugemem.NewFineGrained()
	}
}

func (m *Map[V]) addPage() {
	m.init()
	var page *[recordsPerPage]record[V]
	if len(m.pages) >= heapPages {
		page = (*[recordsPerPage]record[V])(unsafe.Pointer(unsafe.SliceData(m.region.Alloc(int(unsafe.Sizeof(*page))))))
	}
	if page == nil {
		page = new([recordsPerPage]record[V])
	}
	m.pages = append(m.pages, page)
}

// Reserve enlarges the hash table for a total of n records, so that inserting them causes hardly any rehashing.
func (m *Map[V]) Reserve(n int) {
	m.init()
	size := 1 << bits.Len(uint(n/len(m.shards)))
	for i := range m.shards {
		if s := &m.shards[i]; size > len(s.buckets) {
			m.grow(s, size)
		}
	}
}

// grow raises the number of buckets of a shard to size, which is a power of two.
func (m *Map[V]) grow(s *shard, size int) {
	old := s.buckets
	defer hugemem.Release(m.region, old)
	s.buckets = hugemem.Resize[ID](m.region, nil, size)[:size]
	for _, id := range old {
		for id != 0 {
			r := m.record(id)
			_, sum := m.locate(&r.key)
			next := r.next
			bucket := s.bucket(sum)
			r.next = *bucket
			*bucket = id
			id = next
		}
	}
}

// Unlist hides a record from Find, so that its key can be inserted again. The record keeps its ID, key and value until
// Delete.
func (m *Map[V]) Unlist(id ID) {
	if !m.Listed(id) {
		return
	}
	r := m.record(id)
	s, sum := m.locate(&r.key)
	link := s.bucket(sum)
	for *link != id {
		link = &m.record(*link).next
	}
	*link = r.next
	s.count--
	r.key.meta |= unlisted
}

// Delete removes a record, listed or not, and frees its ID.
func (m *Map[V]) Delete(id ID) {
	m.Unlist(id)
	*m.record(id) = record[V]{key: freeKey, next: m.freeList}
	m.freeList = id
	m.count--
}
