package chunks

import (
	"cmp"
	"math/bits"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Found is the result of Table.Lookup. Passing the same Found to another Lookup reuses its memory, and invalidates the
// previous result.
type Found struct {
	Chunks []Chunk // one element for each requested hash, in request order
	copies []Copy  // backing array of all Chunk.Copies
}

// Chunk is the result of a lookup for one chunk in one key family.
type Chunk struct {
	// Copies lists the visible copies, and is empty if the chunk is not stored. Lookup sorts them by instance, tier and
	// backend.
	Copies []Copy
	// Accesses has, for each rank index, the number of reads of the chunk, or 0 if that rank has no copy.
	Accesses [ranksPerFamily]uint64
}

// Copy describes the placements that one holder has of one chunk, for one or more ranks with the same size.
type Copy struct {
	*Holder        // shared with the table; must not be modified
	Size    int64  // bytes per rank
	Ranks   uint16 // rank mask, as in Run.Ranks
}

// Lookup releases the read lock when it reaches either of these counts, which bounds how long the writer waits.
const (
	lookupChunksPerLock = 256
	lookupCopiesPerLock = 4096 // checked after each chunk, so it can be exceeded by the copies of one chunk
)

// Lookup finds the visible copies of the given chunks, for all ranks of a key family, and stores them in result. hashes
// is a concatenation of chunk hashes of f.Width bytes each. An engine with more than 16 ranks needs one Lookup for each
// family of its layout; see SingleNodeLayout.
//
// Cost: Lookup does not allocate once result has grown to the required size.
func (t *Table) Lookup(f Family, hashes []byte, result *Found) {
	t.LookupUnsorted(f, hashes, result)
	for _, chunk := range result.Chunks {
		if len(chunk.Copies) > 1 {
			slices.SortFunc(chunk.Copies, Copy.compare)
		}
	}
}

// LookupUnsorted is like Lookup, but lists each chunk's copies in no particular order. That is about ten times as fast
// for a chunk that thousands of servers hold.
func (t *Table) LookupUnsorted(f Family, hashes []byte, result *Found) {
	result.Chunks = result.Chunks[:0]
	result.copies = result.copies[:0]
	if f.Width < 1 || f.Width > MaxHash {
		return
	}
	for len(hashes) >= f.Width {
		batchStart := len(result.Chunks)
		copiesLimit := len(result.copies) + lookupCopiesPerLock
		var rowBuf [lookupChunksPerLock]*rows.Row
		batchLen := min(len(hashes)/f.Width, len(rowBuf))

		t.withReadLock(func() {
			for _, row := range t.appendRows(rowBuf[:0], f, hashes[:batchLen*f.Width]) {
				t.appendChunkResult(result, row)
				if len(result.copies) >= copiesLimit {
					break
				}
			}
		})

		numDone := len(result.Chunks) - batchStart
		hashes = hashes[numDone*f.Width:]
	}
}

// appendChunkResult appends one Chunk to result, with the unsorted visible copies and the access count of a row. If row
// is nil, the Chunk is empty. The caller must hold t.mu.
func (t *Table) appendChunkResult(result *Found, row *rows.Row) {
	start := len(result.copies)
	var ranks uint16
	if row != nil {
		for _, record := range t.rows.Records(row) {
			if t.isVisible(record.Holder()) {
				result.copies = append(result.copies, Copy{
					Holder: t.holders.entries[record.Holder()].value.Holder,
					Size:   t.sizes.entries[record.Size()].key,
					Ranks:  record.Ranks(),
				})
				ranks |= record.Ranks()
			}
		}
	}
	end := len(result.copies)
	result.Chunks = append(result.Chunks, Chunk{Copies: result.copies[start:end:end]})
	if row == nil || row.Accesses == 0 {
		return
	}
	chunk := &result.Chunks[len(result.Chunks)-1]
	for ; ranks != 0; ranks &= ranks - 1 {
		chunk.Accesses[bits.TrailingZeros16(ranks)] = uint64(row.Accesses)
	}
}

// compare orders the copies of a chunk by holder, and then by rank mask.
func (c Copy) compare(other Copy) int {
	if order := c.Holder.compare(other.Holder); order != 0 {
		return order
	}
	return cmp.Compare(c.Ranks, other.Ranks)
}

// compare orders holders by instance, tier and backend, then private before shared, and then by incarnation.
func (h *Holder) compare(other *Holder) int {
	if order := strings.Compare(h.Instance, other.Instance); order != 0 {
		return order
	}
	if h.Tier != other.Tier {
		return cmp.Compare(h.Tier, other.Tier)
	}
	if order := strings.Compare(h.Backend, other.Backend); order != 0 {
		return order
	}
	if h.Shared != other.Shared {
		if h.Shared {
			return 1
		}
		return -1
	}
	return cmp.Compare(h.Incarnation, other.Incarnation)
}

// Find sets entry to a key with its visible placements, and reports whether there are any. Find reuses the memory of
// entry.Placements.
func (t *Table) Find(k Key, entry *Entry) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.findEntry(k, Filter{}, entry)
}

// findEntry sets entry to a key with those of its visible placements that match the filter, and reports whether there
// are any. The caller must hold t.mu.
func (t *Table) findEntry(k Key, filter Filter, entry *Entry) (found bool) {
	entry.Key = k
	entry.Placements = entry.Placements[:0]
	entry.Accesses = 0
	family, rankIndex := k.Family()
	if row := t.findRow(family, k.Hash); row != nil {
		t.fillEntry(entry, row, rankIndex, filter)
	}
	return len(entry.Placements) > 0
}

// fillEntry adds to entry the visible placements of one rank of a row that match the filter, in sorted order. If there
// are any, it also sets the access count. The caller must hold t.mu.
func (t *Table) fillEntry(entry *Entry, row *rows.Row, rankIndex int, filter Filter) {
	for _, record := range t.rows.Records(row) {
		holder := t.holders.entries[record.Holder()].value.Holder
		if record.Ranks()&(1<<rankIndex) != 0 && t.isVisible(record.Holder()) && filter.matches(holder) {
			size := t.sizes.entries[record.Size()].key
			entry.Placements = append(entry.Placements, Placement{Holder: *holder, Size: size})
		}
	}
	if len(entry.Placements) > 0 {
		slices.SortFunc(entry.Placements, func(a, b Placement) int { return a.Holder.compare(&b.Holder) })
		entry.Accesses = uint64(row.Accesses)
	}
}

// Groups returns the object groups, other than 0, in which the key's chunk and rank have a visible placement. The
// groups are in ascending order. k.Group is ignored.
func (t *Table) Groups(k Key) (groups []int64) {
	family, _ := k.Family()
	var entry Entry
	for _, group := range t.GroupsOf(family) {
		k.Group = group
		if t.Find(k, &entry) {
			groups = append(groups, group)
		}
	}
	return groups
}

// RanksAt returns the mask of a chunk's ranks that a server holds visibly in one tier. Shared pools do not count.
func (t *Table) RanksAt(server string, tier Tier, family Family, hash []byte) (ranks uint16) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	row := t.findRow(family, hash)
	if row == nil {
		return 0
	}
	for _, record := range t.rows.Records(row) {
		holder := t.holders.entries[record.Holder()].value.Holder
		if holder.Instance == server && holder.Tier == tier && !holder.Shared && t.isVisible(record.Holder()) {
			ranks |= record.Ranks()
		}
	}
	return ranks
}

// Has reports whether any rank of a chunk has a visible placement in any of the given key families.
func (t *Table) Has(families []Family, hash []byte) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.ContainsFunc(families, func(f Family) bool { return t.hasVisibleCopy(f, hash) })
}

// hasVisibleCopy reports whether any rank of a chunk has a visible placement in a key family. The caller must hold
// t.mu.
func (t *Table) hasVisibleCopy(f Family, hash []byte) bool {
	row := t.findRow(f, hash)
	isVisible := func(record rows.Record) bool { return t.isVisible(record.Holder()) }
	return row != nil && slices.ContainsFunc(t.rows.Records(row), isVisible)
}

// maxSearchedFamilies is the largest number of key families for which FamiliesWith and MayContain search by hash alone.
// Such a search costs one index lookup per family.
const maxSearchedFamilies = 1000

// MayContain reports whether a chunk may have a visible placement in any key family. The result is exact if the table
// has at most 1,000 families. With more, MayContain does not search and always returns true.
func (t *Table) MayContain(hash []byte) bool {
	families, searched := t.FamiliesWith(hash, nil)
	return len(families) > 0 || !searched
}

// FamiliesWith appends to dst the key families in which a chunk has a visible placement, in no particular order. If the
// table has more than 1,000 families, FamiliesWith does not search, and returns dst and false.
func (t *Table) FamiliesWith(hash []byte, dst []Family) (families []Family, searched bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if t.live.families > maxSearchedFamilies {
		return dst, false
	}
	for f := range t.families.ids {
		if t.hasVisibleCopy(f, hash) {
			dst = append(dst, f)
		}
	}
	return dst, true
}
