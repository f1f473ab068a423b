package chunks

import (
	"slices"
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// An object group of a chunk is complete on a server or in a shared pool if that owner holds every rank that the engine
// layout lists for the group. A group mask has one bit for each object group of a layout: bit 0 for the first group in
// the layout, bit 1 for the second, and so on.

// CompleteGroups lists the object groups of one chunk for which a server or shared pool holds all ranks.
type CompleteGroups struct {
	Name   string // server ID, or the backend name of a shared pool
	Shared bool   // true for a shared pool
	// Groups has three group masks: for both tiers combined at index 0, and for each tier alone at the indexes L1 and
	// L2. Bit i stands for the i-th object group of the engine layout.
	Groups [numTierSlots]uint32
}

// FindCompleteGroups finds, for each of the concatenated chunk hashes, the servers and shared pools that hold all ranks
// of at least one object group. It appends the results for chunk i to lists[i], and sorts that list by name, with a
// server before a pool of the same name. It returns the mask of all object groups in the layout.
//
// layout must not be empty, and lists must have an element for each chunk.
func (t *Table) FindCompleteGroups(layout []RankSet, hashes []byte, lists [][]CompleteGroups) (allGroups uint32) {
	scanner := acquireGroupScanner(layout)
	defer scanner.release()
	batchBytes := groupScanBatchSize * layout[0].Width
	for len(hashes) > 0 {
		batch := hashes[:min(batchBytes, len(hashes))]
		hashes = hashes[len(batch):]
		t.withReadLock(func() {
			scanner.scan(t, batch, func(bool) bool {
				for i := range scanner.owners {
					owner := &scanner.owners[i]
					if owner.complete[anyTier] == 0 {
						continue
					}
					key := &t.storages.entries[owner.ownerID].key
					name := key.instance + key.backend // An owner key has only one of the two.
					lists[0] = append(lists[0], CompleteGroups{Name: name, Shared: key.shared, Groups: owner.complete})
				}
				slices.SortFunc(lists[0], CompleteGroups.compare)
				lists = lists[1:]
				return true
			})
		})
		scanner.resetOwners() // Owner IDs may be reused while the lock is released.
	}
	return scanner.allGroups
}

// compare orders owners by name, with a server before a shared pool of the same name.
func (g CompleteGroups) compare(other CompleteGroups) int {
	order := strings.Compare(g.Name, other.Name)
	switch {
	case order != 0 || g.Shared == other.Shared:
		return order
	case g.Shared:
		return 1
	default:
		return -1
	}
}

// groupScanner computes, chunk by chunk, which object groups are complete on each server and in each shared pool. It is
// the core of all prefix queries. Get a groupScanner from acquireGroupScanner, and call release when done.
type groupScanner struct {
	layout    []RankSet
	allGroups uint32 // mask of all object groups in layout
	// batchRows holds the rows of the current batch of chunks, with nil for a missing row. The row of chunk c for
	// layout[s] is at index s*batchLen + c.
	batchRows  []*rows.Row
	ownerSlots []int32       // owner ID -> index in owners plus 1, or 0 if the owner has not been seen
	owners     []ownerGroups // the owners seen so far, in order of first appearance, with the current chunk's results
}

// ownerGroups is a groupScanner's state for one server or shared pool. The arrays are indexed by anyTier, L1 and L2.
type ownerGroups struct {
	ownerID  uint32               // ID in Table.storages
	ranks    [numTierSlots]uint16 // scratch space: the ranks held in the row that is being evaluated
	complete [numTierSlots]uint32 // mask of the object groups that are complete for the current chunk
}

// groupScannerPool recycles scanners, so that prefix queries do not allocate their buffers.
var groupScannerPool = sync.Pool{New: func() any { return new(groupScanner) }}

// acquireGroupScanner returns a pooled scanner for an engine layout, whose elements must be sorted by object group.
func acquireGroupScanner(layout []RankSet) *groupScanner {
	s := groupScannerPool.Get().(*groupScanner)
	s.layout = layout
	s.allGroups = 0
	for i := range layout {
		if i == 0 || layout[i].Group != layout[i-1].Group {
			s.allGroups = s.allGroups<<1 | 1
		}
	}
	return s
}

// resetOwners discards the owners that the scanner has seen, but keeps its buffers.
func (s *groupScanner) resetOwners() {
	for i := range s.owners {
		s.ownerSlots[s.owners[i].ownerID] = 0
	}
	s.owners = s.owners[:0]
}

// release clears the scanner's references to the table and the layout, and returns the scanner to the pool.
func (s *groupScanner) release() {
	s.resetOwners()
	s.layout = nil
	clear(s.batchRows[:cap(s.batchRows)])
	groupScannerPool.Put(s)
}

// groupScanBatchSize is the number of chunks whose rows a groupScanner looks up together before it evaluates them.
const groupScanBatchSize = 32

// scan evaluates the concatenated chunk hashes in order. For each chunk, it updates s.owners and calls visit, until
// visit returns false. If changed is false, s.owners is the same as for the previous chunk. The caller must hold t.mu.
func (s *groupScanner) scan(t *Table, hashes []byte, visit func(changed bool) bool) {
	if len(s.layout) == 0 || s.layout[0].Width < 1 || s.layout[0].Width > MaxHash {
		return
	}
	missingSlots := max(0, len(t.storages.entries)-len(s.ownerSlots))
	s.ownerSlots = append(s.ownerSlots, make([]int32, missingSlots)...)
	width := s.layout[0].Width
	for len(hashes) >= width {
		batchLen := min(groupScanBatchSize, len(hashes)/width)
		s.batchRows = s.batchRows[:0]
		for i := range s.layout {
			s.batchRows = t.appendRows(s.batchRows, s.layout[i].Family, hashes[:batchLen*width])
		}
		for chunk := range batchLen {
			changed := chunk == 0 || !s.sameRecordsAsPrevious(chunk, batchLen)
			if changed {
				s.evaluateChunk(t, chunk, batchLen)
			}
			if !visit(changed) {
				return
			}
		}
		hashes = hashes[batchLen*width:]
	}
}

// sameRecordsAsPrevious reports whether the chunk at an index of the batch is known to have the same records as the
// chunk before it, so that its evaluation can be skipped. That holds for nearly all chunks of a prompt.
func (s *groupScanner) sameRecordsAsPrevious(chunk, batchLen int) bool {
	for i := chunk; i < len(s.batchRows); i += batchLen {
		previous, current := s.batchRows[i-1], s.batchRows[i]
		if previous == nil || current == nil || !previous.SameInlineRecords(current) {
			return false
		}
	}
	return true
}

// evaluateChunk computes each owner's complete object groups for the chunk at an index of the batch. It starts with all
// groups, and clears a group for each row in which the owner lacks a required rank.
func (s *groupScanner) evaluateChunk(t *Table, chunk, batchLen int) {
	for i := range s.owners {
		s.owners[i].complete = [numTierSlots]uint32{s.allGroups, s.allGroups, s.allGroups}
	}
	groupBit := uint32(1)
	var earlierGroups uint32
	for i := range s.layout {
		if i > 0 && s.layout[i].Group != s.layout[i-1].Group {
			groupBit <<= 1
		}
		s.evaluateRow(t, s.batchRows[i*batchLen+chunk], s.layout[i].All, groupBit, earlierGroups)
		earlierGroups |= groupBit
	}
}

// evaluateRow clears groupBit from the complete groups of each owner that lacks any of requiredRanks in a row, which
// may be nil. earlierGroups is the mask of the groups that the chunk's previous rows belong to. An owner that first
// appears in this row holds nothing of those rows, so those groups are incomplete for it.
func (s *groupScanner) evaluateRow(t *Table, row *rows.Row, requiredRanks uint16, groupBit, earlierGroups uint32) {
	if row != nil {
		for _, record := range t.rows.Records(row) {
			attrs := &t.holderAttrs[record.Holder()]
			if attrs.hidden || attrs.dropped {
				continue
			}
			slot := s.ownerSlots[attrs.ownerID]
			if slot == 0 {
				possible := s.allGroups &^ earlierGroups
				complete := [numTierSlots]uint32{possible, possible, possible}
				s.owners = append(s.owners, ownerGroups{ownerID: attrs.ownerID, complete: complete})
				slot = int32(len(s.owners))
				s.ownerSlots[attrs.ownerID] = slot
			}
			owner := &s.owners[slot-1]
			owner.ranks[anyTier] |= record.Ranks()
			owner.ranks[attrs.tier] |= record.Ranks()
		}
	}
	for i := range s.owners {
		owner := &s.owners[i]
		for tier := range owner.ranks {
			if requiredRanks&^owner.ranks[tier] != 0 {
				owner.complete[tier] &^= groupBit
			}
			owner.ranks[tier] = 0
		}
	}
}
