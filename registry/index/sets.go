package index

import (
	"slices"
	"sync/atomic"
)

const (
	// Sets are stored in segments of segmentSets sets. The high bits of a set ID select the segment.
	segmentBits = 10
	segmentSets = 1 << segmentBits

	// emptySet is the value of a slot whose key has no holders: set 0, generation 1.
	emptySet = 1 << 32

	// Sets that no slot refers to are kept for a while, because the next batch is likely
	// to need the same ones. These limit the number of such sets and of their holders.
	maxRetired        = 4096
	maxRetiredHolders = 1 << 16

	queuedBit = 1 << 31 // in setMeta.refs: the set is in the retired queue
)

// holderSet is an immutable set of holders, sorted by seq. Sets are interned: at most one live set ID exists for
// the same holders.
type holderSet[V any] struct {
	holders []*Holder[V]
	gen     uint32 // generation of the set's ID; on a mismatch, a reader must reload the slot
}

// setMeta is the bookkeeping for one set ID. Writer only.
type setMeta struct {
	hash    uint64 // wrapping sum of the holders' hashes
	gen     uint32 // current generation of the id
	refs    uint32 // number of slots in current tables that refer to the set, plus queuedBit
	next    uint32 // ID of the next set with the same hash; 0 ends the chain
	cleanAt uint32 // value of Index.dropCount when the set was last known to have no dead holders
}

// segment is a fixed-size block of sets, indexed by the low bits of the set ID.
type segment[V any] [segmentSets]atomic.Pointer[holderSet[V]]

// setTable interns holder sets. A set is identified by a 64-bit value with a generation in the high half and a set
// ID in the low half. Slots store this value, so the garbage collector has no pointer to scan per key.
type setTable[V any] struct {
	// dir is the directory of segments. The writer stores segments and sets, and readers load them.
	dir atomic.Pointer[[]atomic.Pointer[segment[V]]]

	meta         []*[segmentSets]setMeta // bookkeeping by set ID, segmented like dir
	segmentEpoch []uint64                // per segment: the value of freezeCount when it was created or last copied
	nextID       uint32                  // the lowest id never used
	free         []uint32                // IDs available for reuse
	byHash       map[uint64]uint32       // hash -> first set of a chain by setMeta.next

	retired        []uint32 // FIFO queue of the IDs of sets that became unreferenced
	retiredHolders int      // total number of holders in the retired sets
	maxRetired     int      // queue limit; tests lower it so that IDs are reused sooner

	freezeCount   uint64       // number of freezes ever taken
	activeFreezes atomic.Int64 // number of freezes not yet released
	bytes         int64        // estimated memory use
}

// init prepares the table and creates the empty set, which has ID 0.
func (t *setTable[V]) init() {
	t.byHash = make(map[uint64]uint32)
	t.maxRetired = maxRetired
	dir := make([]atomic.Pointer[segment[V]], 4)
	t.dir.Store(&dir)
	t.bytes = int64(len(dir)) * 8
	t.install(t.newID(), &holderSet[V]{gen: 1})
	t.metaOf(0).gen = 1
}

// get returns the set that a slot value refers to. It returns nil if the set has been freed, in which case the slot
// already has a newer value. Any goroutine.
func (t *setTable[V]) get(val uint64) *holderSet[V] {
	id := uint32(val)
	dir := *t.dir.Load()
	seg := dir[id>>segmentBits].Load()
	s := seg[id%segmentSets].Load()
	if s == nil || s.gen != uint32(val>>32) {
		return nil
	}
	return s
}

// metaOf returns the bookkeeping for a set ID. Writer only.
func (t *setTable[V]) metaOf(id uint32) *setMeta { return &t.meta[id>>segmentBits][id%segmentSets] }

// alive reports whether a value names a set that has not been freed since.
func (t *setTable[V]) alive(val uint64) bool { return t.metaOf(uint32(val)).gen == uint32(val>>32) }

// slotValueOf returns the value by which slots refer to a set.
func slotValueOf(id, gen uint32) uint64 { return uint64(gen)<<32 | uint64(id) }

// intern returns the slot value of the set that is the concatenation of a, b and c, and creates the set if
// necessary. The concatenation must be sorted by seq, and hash must be the sum of its holders' hashes. Taking three
// slices lets callers insert or remove a holder with a single copy. The slices are not retained.
func (t *setTable[V]) intern(hash uint64, a, b, c []*Holder[V]) uint64 {
	n := len(a) + len(b) + len(c)
	if n == 0 {
		return emptySet
	}
	first := t.byHash[hash]
	for id := first; id != 0; id = t.metaOf(id).next {
		val := slotValueOf(id, t.metaOf(id).gen)
		if isConcatenation(t.get(val).holders, a, b, c) {
			return val
		}
	}
	id := t.newID()
	m := t.metaOf(id)
	m.hash = hash
	m.refs = 0
	m.next = first
	m.cleanAt = 0
	holders := make([]*Holder[V], 0, n)
	holders = append(holders, a...)
	holders = append(holders, b...)
	holders = append(holders, c...)
	t.install(id, &holderSet[V]{holders: holders, gen: m.gen})
	t.byHash[hash] = id
	t.bytes += setBytes(n)
	return slotValueOf(id, m.gen)
}

// isConcatenation reports whether s consists of a, b and c, in that order.
func isConcatenation[V any](s, a, b, c []*Holder[V]) bool {
	endOfB := len(a) + len(b)
	if len(s) != endOfB+len(c) {
		return false
	}
	return slices.Equal(s[:len(a)], a) && slices.Equal(s[len(a):endOfB], b) && slices.Equal(s[endOfB:], c)
}

// setBytes estimates the memory of a set of n holders, excluding its segment entry: the struct, the slice, and 40
// bytes in byHash (measured with a million sets).
func setBytes(n int) int64 { return 32 + int64(n)*8 + 40 }

// newID allocates a set ID, reusing a freed ID if there is one.
func (t *setTable[V]) newID() uint32 {
	if n := len(t.free); n > 0 {
		id := t.free[n-1]
		t.free = t.free[:n-1]
		return id
	}
	id := t.nextID
	t.nextID++
	if seg := int(id >> segmentBits); seg == len(t.meta) {
		t.addSegment(seg)
	}
	return id
}

// addSegment appends the segment with index seg, and doubles the directory if it is full.
func (t *setTable[V]) addSegment(seg int) {
	dir := *t.dir.Load()
	if seg == len(dir) {
		wider := make([]atomic.Pointer[segment[V]], 2*len(dir))
		for i := range dir {
			wider[i].Store(dir[i].Load())
		}
		t.bytes += int64(len(dir)) * 8
		dir = wider
	}
	dir[seg].Store(new(segment[V]))
	t.dir.Store(&dir)
	t.meta = append(t.meta, new([segmentSets]setMeta))
	t.segmentEpoch = append(t.segmentEpoch, t.freezeCount)
	t.bytes += segmentSets * (8 + 24) // a pointer and a setMeta for each set
}

// install stores a set, or nil, under an ID. A segment that is shared with a freeze is copied on write.
func (t *setTable[V]) install(id uint32, s *holderSet[V]) {
	i := id >> segmentBits
	at := &(*t.dir.Load())[i]
	seg := at.Load()
	if t.segmentEpoch[i] < t.freezeCount && t.activeFreezes.Load() > 0 {
		clone := new(segment[V])
		for j := range seg {
			clone[j].Store(seg[j].Load())
		}
		clone[id%segmentSets].Store(s)
		at.Store(clone)
		t.segmentEpoch[i] = t.freezeCount
		return
	}
	seg[id%segmentSets].Store(s)
}

// moveRef updates the reference counts after a slot has changed from one set to another. Call it only after storing
// the slot: it may free the old set, and readers rely on no slot referring to a freed set.
func (t *setTable[V]) moveRef(from, to uint64) {
	t.metaOf(uint32(to)).refs++
	m := t.metaOf(uint32(from))
	m.refs--
	if m.refs == 0 && uint32(from) != 0 { // The empty set, which has ID 0, is never freed.
		t.retire(uint32(from), m)
	}
}

// retire queues a set that no slot refers to. A set that is still unused when it leaves
// the queue is freed.
func (t *setTable[V]) retire(id uint32, m *setMeta) {
	m.refs = queuedBit
	t.retired = append(t.retired, id)
	t.retiredHolders += t.holderCount(id, m)
	for len(t.retired) > t.maxRetired || t.retiredHolders > maxRetiredHolders {
		old := t.retired[0]
		t.retired = t.retired[1:]
		om := t.metaOf(old)
		n := t.holderCount(old, om)
		t.retiredHolders -= n
		om.refs &^= queuedBit
		if om.refs == 0 {
			t.release(old, om, n)
		}
	}
}

// holderCount returns the number of holders in the set with the given ID.
func (t *setTable[V]) holderCount(id uint32, m *setMeta) int {
	return len(t.get(slotValueOf(id, m.gen)).holders)
}

// release frees a set's id. Its generation is incremented, so that a reader that still
// has the old value notices.
func (t *setTable[V]) release(id uint32, m *setMeta, holders int) {
	// Unlink the set from the chain of sets with the same hash.
	if first := t.byHash[m.hash]; first != id {
		before := t.metaOf(first)
		for before.next != id {
			before = t.metaOf(before.next)
		}
		before.next = m.next
	} else if m.next != 0 {
		t.byHash[m.hash] = m.next
	} else {
		delete(t.byHash, m.hash)
	}
	m.gen++
	t.install(id, nil)
	t.free = append(t.free, id)
	t.bytes -= setBytes(holders)
}
