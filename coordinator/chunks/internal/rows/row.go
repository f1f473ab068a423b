package rows

import "encoding/binary"

// Hash is a chunk hash of up to 32 bytes, padded with zeros. The words are big-endian, so they sort in the same
// order as the bytes.
type Hash [4]uint64

// NewHash converts a hash of up to 32 bytes to a Hash.
func NewHash(hash []byte) Hash {
	if len(hash) != 32 {
		var padded [32]byte
		copy(padded[:], hash)
		hash = padded[:]
	}
	be := binary.BigEndian
	return Hash{be.Uint64(hash), be.Uint64(hash[8:]), be.Uint64(hash[16:]), be.Uint64(hash[24:])}
}

// Append appends the hash to dst as 32 bytes, including any padding.
func (h *Hash) Append(dst []byte) []byte {
	for _, x := range h {
		dst = binary.BigEndian.AppendUint64(dst, x)
	}
	return dst
}

// Row is the state of one chunk in one key family. A Row is 64 bytes, the size of a cache line.
type Row struct {
	Hash     Hash   // in a free row, Hash[0] is the number of the next free row
	family   uint32 // packs the high 9 bits of Stamp and, below them, the family ID
	Accesses uint32 // access count of the chunk
	// state packs, from the high bits to the low bits: LastUsed (48 bits), the low 14 bits of Stamp, and
	// inlineCount (2).
	state uint64
	// records holds up to two records. In an overflowed row, records[0] is a block ID and records[1] is the number
	// of records in that block.
	records [2]Record
}

// overflowed is the inline count of a row whose records are in a block, because there are more than two.
const overflowed = 3

// inlineCount returns the number of records stored in the row itself, 0 to 2, or overflowed.
func (r *Row) inlineCount() uint64 { return r.state & 3 }

// setInlineCount sets the value that inlineCount returns.
func (r *Row) setInlineCount(count uint64) { r.state = r.state&^3 | count }

// MaxFamilies is the exclusive upper bound of a family ID.
const MaxFamilies = 1 << familyBits

const familyBits = 23

// NewRow returns the row of a chunk, without records.
func NewRow(c *Chunk) Row { return Row{Hash: c.Hash, family: c.Family} }

// Family returns the row's family ID, or 0 for a free row.
func (r *Row) Family() uint32 { return r.family & (MaxFamilies - 1) }

// Stamp returns the minute of the chunk's last use.
func (r *Row) Stamp() Stamp {
	return Stamp(r.family>>familyBits)<<shortStampBits | Stamp(uint16(r.state)>>2)
}

// SetStamp sets the value that Stamp returns.
func (r *Row) SetStamp(s Stamp) {
	if r.Stamp() != s { // Avoid dirtying the cache line if nothing changes.
		r.family = uint32(s>>shortStampBits)<<familyBits | r.Family()
		r.state = r.state&^0xfffc | uint64(s.Short())<<2
	}
}

// LastUsed returns the table's logical LRU clock at the time when the chunk was last stored in or read from L2.
func (r *Row) LastUsed() uint64 { return r.state >> 16 }

// SetLastUsed sets the value that LastUsed returns. clock must be less than 1<<48.
func (r *Row) SetLastUsed(clock uint64) { r.state = r.state&0xffff | clock<<16 }

// Empty reports whether a row has no records.
func (r *Row) Empty() bool { return r.inlineCount() == 0 }

// SameInlineRecords is a fast, conservative comparison of two rows' records. If the result is true, the records are
// equal. The result can be false for equal records, and always is for rows with more than two.
func (r *Row) SameInlineRecords(other *Row) bool {
	return r.records == other.records && r.inlineCount() == other.inlineCount() && r.inlineCount() != overflowed
}

// Record states that one holder stores some ranks of a chunk, all of the same size. From the high bits to the low
// bits, a record packs a holder ID (22 bits), a size ID (26 bits) and a rank mask (16 bits).
type Record uint64

// Exclusive upper bounds of the holder ID and the size ID in a Record.
const (
	MaxHolders = 1 << 22
	MaxSizes   = 1 << 26
)

// NewRecord packs a holder ID, a size ID and a rank mask into a Record.
func NewRecord(holder, size uint32, ranks uint16) Record {
	return Record(holder)<<42 | Record(size)<<16 | Record(ranks)
}

// Holder returns the record's holder ID.
func (r Record) Holder() uint32 { return uint32(r >> 42) }

// Size returns the record's size ID, which the chunk table maps to a size in bytes.
func (r Record) Size() uint32 { return uint32(r>>16) & (MaxSizes - 1) }

// Ranks returns the bit mask of the ranks that the holder stores.
func (r Record) Ranks() uint16 { return uint16(r) }

// WithRanks returns a copy of the record with the given rank mask.
func (r Record) WithRanks(ranks uint16) Record { return r&^0xffff | Record(ranks) }

// SameHolderAndSize reports whether two records are equal except for their rank masks.
func (r Record) SameHolderAndSize(other Record) bool { return r>>16 == other>>16 }
