package chunks

import (
	"bytes"
	"cmp"
	"math"
	"math/bits"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// List returns one page of the keys that have a visible placement matching the filter, each with its matching
// placements. total is the number of such keys on all pages. Keys are sorted by hash, model, salt, rank, object group
// and tags.
//
// Cost: List reads all rows at least twice, without blocking the writer for long, so it may miss concurrent changes.
// Its memory grows with limit, but not with offset or with the size of the table.
func (t *Table) List(filter Filter, offset, limit int) (total int, page []Entry) {
	offset = max(offset, 0)
	total, minPrefix, skip := t.locatePage(filter, offset, limit)
	if offset >= total || limit <= 0 {
		return total, nil
	}
	keys := t.smallestKeys(filter, minPrefix, skip+min(limit, total-offset))
	for _, key := range keys[min(skip, len(keys)):] {
		var entry Entry
		t.withReadLock(func() {
			if t.findEntry(key, filter, &entry) {
				page = append(page, entry)
			}
		})
	}
	return total, page
}

// Table.locatePage is a radix selection over 64-bit hash prefixes. Each pass over the rows resolves one digit.
const (
	radixBits       = 16
	radixBuckets    = 1 << radixBits
	firstDigitShift = 64 - radixBits
	// maxKeysToSkip is the bucket size from which locatePage makes another pass, so that List does not have to keep
	// more keys than this in memory before the page.
	maxKeysToSkip = 1 << 16
)

// locatePage counts the keys that match the filter, and finds where the page at offset starts in hash order. The page
// starts after the first skip keys whose hashPrefix is at least minPrefix. If the page is empty, only total is valid.
func (t *Table) locatePage(filter Filter, offset, limit int) (total int, minPrefix uint64, skip int) {
	skip = offset
	for shift := firstDigitShift; ; shift -= radixBits {
		isFirstPass := shift == firstDigitShift
		keysByDigit := make([]int, radixBuckets)
		t.scanRows(filter.predicate(), func(rowNum uint32, row *rows.Row, ranks uint16) {
			prefix := t.hashWord(rowNum, row, 0)
			if isFirstPass || prefix>>(shift+radixBits) == minPrefix>>(shift+radixBits) {
				keysByDigit[prefix>>shift&(radixBuckets-1)] += bits.OnesCount16(ranks)
			}
		}, alwaysContinue)
		if isFirstPass {
			for _, keys := range keysByDigit {
				total += keys
			}
			if offset >= total || limit <= 0 {
				return total, 0, 0
			}
		}
		digit := 0
		for digit < len(keysByDigit)-1 && skip >= keysByDigit[digit] {
			skip -= keysByDigit[digit]
			digit++
		}
		minPrefix |= uint64(digit) << shift
		if keysByDigit[digit] < maxKeysToSkip || shift == 0 {
			return total, minPrefix, skip
		}
	}
}

// smallestKeys returns, in sorted order, the first count keys that match the filter and whose hashPrefix is at least
// minPrefix. It reads all rows once.
func (t *Table) smallestKeys(filter Filter, minPrefix uint64, count int) []Key {
	smallest := smallestN[Key]{limit: count, compare: Key.compare}
	maxPrefix := uint64(math.MaxUint64) // Rows beyond this prefix are skipped before their keys are built.
	t.scanRows(filter.predicate(), func(rowNum uint32, row *rows.Row, ranks uint16) {
		if prefix := t.hashWord(rowNum, row, 0); prefix < minPrefix || prefix > maxPrefix {
			return
		}
		family := &t.families.entries[row.Family()].key
		hash := t.appendHash(nil, row, t.longHashes[rowNum])
		for ; ranks != 0; ranks &= ranks - 1 {
			smallest.add(family.Key(hash, JoinRank(family.Ranks, bits.TrailingZeros16(ranks))))
		}
		if smallest.full {
			maxPrefix = hashPrefix(smallest.items[smallest.limit-1].Hash)
		}
	}, alwaysContinue)
	return smallest.sorted()
}

// compare orders keys as Table.List returns them: by hash, model, salt, rank, object group and tags.
func (k Key) compare(other Key) int {
	if order := bytes.Compare(k.Hash, other.Hash); order != 0 {
		return order
	}
	return cmp.Or(
		strings.Compare(k.Model, other.Model),
		strings.Compare(k.Salt, other.Salt),
		cmp.Compare(k.Rank, other.Rank),
		cmp.Compare(k.Group, other.Group),
		k.Tags.compare(other.Tags),
	)
}

// hashPrefix returns the first 8 bytes of a chunk hash as a big-endian number, which sorts like the hash. A shorter
// hash is padded with zeros.
func hashPrefix(hash []byte) uint64 { return rows.NewHash(hash[:min(len(hash), 8)])[0] }
