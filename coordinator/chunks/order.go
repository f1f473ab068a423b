package chunks

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Order is the sorted list of the rows that matched a filter at one time. It finds a page of List without reading the
// whole table. It takes 16 bytes per row, is immutable, and is safe for concurrent use.
type Order struct {
	table  *Table
	filter Filter
	rows   []orderedRow
	// keysBefore[i] is the number of keys in rows[:i*rowsPerMark]. These marks let Page seek to an offset.
	keysBefore []int
	total      int
}

const rowsPerMark = 1024

// orderedRow is a row in an Order.
type orderedRow struct {
	// word is the 8-byte part of the chunk hash that decided the row's position, and depth is its index in the hash.
	// If the table's row no longer has this word, the row has been reused for another chunk.
	word   uint64
	rowNum uint32
	ranks  uint16
	depth  uint8
	tied   bool // the hash does not distinguish the row from the previous one
}

// Order sorts the rows that match the filter.
//
// Cost: Order reads all rows, without blocking the writer for long.
func (t *Table) Order(filter Filter) *Order {
	o := &Order{table: t, filter: filter}
	t.scanRows(filter.predicate(), func(rowNum uint32, row *rows.Row, ranks uint16) {
		o.rows = append(o.rows, orderedRow{word: t.hashWord(rowNum, row, 0), rowNum: rowNum, ranks: ranks})
	}, alwaysContinue)
	t.sortByHash(o.rows, 0)
	for i, row := range o.rows {
		if i%rowsPerMark == 0 {
			o.keysBefore = append(o.keysBefore, o.total)
		}
		o.total += bits.OnesCount16(row.ranks)
	}
	return o
}

// sortByHash sorts rows by their word at the given depth, and those with equal words by the following ones.
func (t *Table) sortByHash(list []orderedRow, depth uint8) {
	slices.SortFunc(list, func(a, b orderedRow) int { return cmp.Compare(a.word, b.word) })
	for len(list) > 0 {
		n := 1
		for n < len(list) && list[n].word == list[0].word {
			n++
		}
		equal := list[:n]
		list = list[n:]
		switch {
		case n == 1: // The word alone decides the row's position.
		case int(depth)+1 == len(rows.Hash{}): // There are no more words to compare.
			for i := 1; i < n; i++ {
				equal[i].tied = true
			}
		default:
			for batch := range slices.Chunk(equal, scanRowsPerLock) {
				t.withReadLock(func() {
					for i, r := range batch {
						batch[i].word = t.hashWord(r.rowNum, t.rows.At(r.rowNum), depth+1)
						batch[i].depth = depth + 1
					}
				})
			}
			t.sortByHash(equal, depth+1)
		}
	}
}

// hashWord returns eight bytes of a row's chunk hash as a number that sorts like them. The caller must hold t.mu.
func (t *Table) hashWord(rowNum uint32, row *rows.Row, index uint8) uint64 {
	if len(t.longHashes) > 0 && t.longHashes[rowNum] != "" {
		return rows.NewHash([]byte(t.longHashes[rowNum][:inlineHashBytes]))[index]
	}
	return row.Hash[index]
}

// Page is like Table.List, for the keys that existed when the Order was made, with their current placements. Later keys
// take the place of those that have been removed, so they also appear on the next page. ok is false if the page is not
// full, because only the table can then tell where the list ends.
func (o *Order) Page(offset, limit int) (total int, page []Entry, ok bool) {
	if offset < 0 || offset >= o.total {
		return 0, nil, false
	}
	next, skip := o.locate(offset)
	var keys []Key
	for next < len(o.rows) && len(page) < limit {
		end := next + 1
		for end < len(o.rows) && o.rows[end].tied {
			end++
		}
		o.table.withReadLock(func() { keys = o.appendKeys(keys[:0], o.rows[next:end]) })
		slices.SortFunc(keys, Key.compare)
		for _, key := range keys[min(skip, len(keys)):] {
			var entry Entry
			o.table.withReadLock(func() {
				if len(page) < limit && o.table.findEntry(key, o.filter, &entry) {
					page = append(page, entry)
				}
			})
		}
		next = end
		skip = 0
	}
	return o.total, page, len(page) == limit
}

// locate returns the first of the tied rows that contain the key at offset, and how many of their keys precede it.
func (o *Order) locate(offset int) (row, skip int) {
	mark, exact := slices.BinarySearch(o.keysBefore, offset)
	if !exact {
		mark--
	}
	row = mark * rowsPerMark
	skip = offset - o.keysBefore[mark]
	for ; skip >= bits.OnesCount16(o.rows[row].ranks); row++ {
		skip -= bits.OnesCount16(o.rows[row].ranks)
	}
	for o.rows[row].tied {
		row--
		skip += bits.OnesCount16(o.rows[row].ranks)
	}
	return row, skip
}

// appendKeys appends the keys of those rows that still hold their chunk. The caller must hold the table's lock.
func (o *Order) appendKeys(keys []Key, list []orderedRow) []Key {
	t := o.table
	for _, r := range list {
		row := t.rows.At(r.rowNum)
		if row.Family() == 0 || t.hashWord(r.rowNum, row, r.depth) != r.word {
			continue
		}
		family := &t.families.entries[row.Family()].key
		hash := t.appendHash(nil, row, t.longHashes[r.rowNum])
		for ranks := r.ranks; ranks != 0; ranks &= ranks - 1 {
			keys = append(keys, family.Key(hash, JoinRank(family.Ranks, bits.TrailingZeros16(ranks))))
		}
	}
	return keys
}
