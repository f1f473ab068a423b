package blend

import (
	"bytes"
	"sync"
)

// Index maps fingerprints of token sequences to chunks. It is append-only. The zero value is an empty index.
//
// Concurrency: one writer and any number of readers. The lock is held for microseconds.
type Index struct {
	mu           sync.RWMutex
	shards       [256]shard
	numSequences int      // number of distinct token sequences
	ids          []uint32 // the writer's buffer for unpacked token IDs
}

// shard is a hash table with open addressing and linear probing. A slot holds a tag in its upper 32 bits and a 1-based
// index into sequences in its lower 32 bits; 0 marks a free slot. The tag is 32 bits of the mixed fingerprint, and
// determines the home slot. Shards grow independently, which keeps each resize short.
//
// filter is a one-hash Bloom filter over the tags, with 8 bits per slot. It fits into the CPU cache and rejects nearly
// all positions of a prompt.
type shard struct {
	slots     []uint64
	filter    []uint8 // one byte per slot
	sequences []sequence
}

// sequence lists the chunks that have identical tokens, in insertion order. Such chunks have different hashes because
// they follow different prefixes.
type sequence struct {
	first  *Chunk
	others []*Chunk
}

func (t *sequence) len() int { return 1 + len(t.others) }

func (t *sequence) chunk(i int) *Chunk {
	if i == 0 {
		return t.first
	}
	return t.others[i-1]
}

// shardOf returns the shard that the top 8 bits of a mixed fingerprint select.
func (x *Index) shardOf(sum uint64) *shard { return &x.shards[sum>>56] }

// tagOf returns the next 32 bits of a mixed fingerprint, which are stored in a slot.
func tagOf(sum uint64) uint64 { return sum >> 24 & 0xffffffff }

// slotTag returns the tag in an occupied slot.
func slotTag(slot uint64) uint64 { return slot >> 32 }

// slotSequence returns the index into shard.sequences in an occupied slot.
func slotSequence(slot uint64) uint32 { return uint32(slot) - 1 }

// homeSlot returns the slot at which probing for a tag starts. It scales the tag to the number of slots, which avoids a
// division.
func (s *shard) homeSlot(tag uint64) int { return int(tag * uint64(len(s.slots)) >> 32) }

// filterBit returns the position of a tag's bit in the filter. It scales the tag as homeSlot does, but to eight times
// as many positions.
func (s *shard) filterBit(tag uint64) uint64 { return tag * uint64(len(s.filter)) >> 29 }

// nextSlot returns the slot that is probed after slot i.
func (s *shard) nextSlot(i int) int {
	i++
	if i == len(s.slots) {
		return 0
	}
	return i
}

// Add inserts a chunk, which must not be in the index yet. It reports whether c is the first chunk with its tokens.
func (x *Index) Add(c *Chunk) (first bool) {
	x.ids = c.Append(x.ids[:0])
	sum := mix(fingerprint(x.ids))
	x.mu.Lock()
	defer x.mu.Unlock()
	s := x.shardOf(sum)
	if seq := s.find(sum, c); seq != nil {
		seq.others = append(seq.others, c)
		return false
	}
	if x.numSequences == 0 {
		for i := range x.shards {
			x.shards[i].resize(minSlots)
		}
	}
	if len(s.sequences) >= len(s.slots)/3*2 { // A shard that is two thirds full grows by half.
		s.resize(len(s.slots) * 3 / 2)
	}
	s.sequences = append(s.sequences, sequence{first: c})
	s.insert(tagOf(sum)<<32 | uint64(len(s.sequences)))
	x.numSequences++
	return true
}

// Has reports whether the index has a chunk with the same tokens as c. Only the writer may call Has.
func (x *Index) Has(c *Chunk) bool {
	x.ids = c.Append(x.ids[:0])
	sum := mix(fingerprint(x.ids))
	return x.shardOf(sum).find(sum, c) != nil
}

// find returns the sequence with the same tokens as c, or nil. sum is the mixed fingerprint of c.
func (s *shard) find(sum uint64, c *Chunk) *sequence {
	if len(s.slots) == 0 {
		return nil
	}
	tag := tagOf(sum)
	for i := s.homeSlot(tag); s.slots[i] != 0; i = s.nextSlot(i) {
		if slotTag(s.slots[i]) != tag {
			continue
		}
		seq := &s.sequences[slotSequence(s.slots[i])]
		if seq.first.Width == c.Width && bytes.Equal(seq.first.Tokens, c.Tokens) {
			return seq
		}
	}
	return nil
}

const minSlots = 8

func (s *shard) resize(slots int) {
	old := s.slots
	s.slots = make([]uint64, slots)
	s.filter = make([]uint8, slots)
	for _, slot := range old {
		if slot != 0 {
			s.insert(slot)
		}
	}
}

// insert stores a slot value in the first free slot from its home slot on, and sets its filter bit.
func (s *shard) insert(slot uint64) {
	bit := s.filterBit(slotTag(slot))
	s.filter[bit>>3] |= 1 << (bit & 7)
	i := s.homeSlot(slotTag(slot))
	for s.slots[i] != 0 {
		i = s.nextSlot(i)
	}
	s.slots[i] = slot
}

// Size returns the number of distinct token sequences, and the number of hash table slots.
func (x *Index) Size() (sequences, slots int) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for i := range x.shards {
		slots += len(x.shards[i].slots)
	}
	return x.numSequences, slots
}

// candidate is a sequence whose tag matches the fingerprint at a prompt position. Its tokens are not yet compared.
type candidate struct {
	at int
	sequence
}

// lookup appends the candidates for a batch of mixed fingerprints. sums[i] belongs to prompt position from+i*step.
func (x *Index) lookup(sums []uint64, from, step int, into []candidate) []candidate {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if x.numSequences == 0 {
		return into
	}
	// Collect the indexes of the sums that pass the filter. Every index is written, but n advances only if the filter
	// bit is set. The loop thus needs no branch, and its cache misses overlap.
	var hits [lookupBatchSize]uint16
	n := 0
	for i, sum := range sums {
		s := x.shardOf(sum)
		bit := s.filterBit(tagOf(sum))
		hits[n] = uint16(i)
		n += int(s.filter[bit>>3] >> (bit & 7) & 1)
	}
	x.prefetchSlots(sums, hits[:n])
	for _, hit := range hits[:n] {
		sum := sums[hit]
		s := x.shardOf(sum)
		tag := tagOf(sum)
		for i := s.homeSlot(tag); s.slots[i] != 0; i = s.nextSlot(i) {
			if slotTag(s.slots[i]) == tag {
				into = append(into, candidate{from + int(hit)*step, s.sequences[slotSequence(s.slots[i])]})
			}
		}
	}
	return into
}

// prefetchSlots loads the home slots of the filter hits into the CPU cache, so that their cache misses overlap.
//
//go:noinline
func (x *Index) prefetchSlots(sums []uint64, hits []uint16) (touched uint64) {
	for _, hit := range hits {
		s := x.shardOf(sums[hit])
		touched += s.slots[s.homeSlot(tagOf(sums[hit]))]
	}
	return touched // Without a result, the compiler would remove the loads.
}
