package chunks

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
	"github.com/kvctrl/kvctrl/internal/encoding/fixedtext"
)

// Loader restores a table from the pages of a snapshot. Create a Loader with NewLoader, call Load for each page, and
// then call Table. A Loader is not safe for concurrent use.
type Loader struct {
	table                *Table
	familyIDs, holderIDs []uint32 // index in the pages -> ID in the new table

	// A one-entry cache of Table.internSize, because consecutive records usually have the same size.
	cachedSize   int64
	cachedSizeID uint32 // 0 if the cache is empty

	pendingIndex rows.PendingIndex // loaded rows that Table has yet to add to the hash index

	// For Unicode15Digest, olderSeeds has the seed of each family by its index in the pages, and olderTerms has what
	// those seeds add to the digest of each holder.
	olderSeeds []uint64
	olderTerms map[*Holder]uint64
}

// NewLoader returns a Loader that fills a new table with the given options.
func NewLoader(o Options) *Loader { return &Loader{table: New(o), olderTerms: map[*Holder]uint64{}} }

// Table builds the hash index and returns the restored table. Call Table after the last page; further calls return the
// same table. Load does not detect missing or duplicate rows, so the caller must compare the table's Digest with the
// snapshot's.
func (l *Loader) Table() *Table {
	l.table.rows.IndexAll(&l.pendingIndex)
	l.pendingIndex = rows.PendingIndex{}
	l.table.reclaimIDs()
	return l.table
}

// Unicode15Digest returns the digest that releases up to 0.15 have stored for the restored table. It differs from the
// table's Digest if a name has a character that is newer than Unicode 15.
func (l *Loader) Unicode15Digest() Digest {
	input := l.table.captureDigestInput()
	for i, h := range input.holders {
		input.holders[i].digest += l.olderTerms[h.Holder]
	}
	return input.compute(fixedtext.QuoteUnicode15)
}

// Load adds the next page of the snapshot to the table. The caller may reuse the page afterwards.
//
// Errors: Load returns an error if the page is malformed. The Loader must then be discarded.
func (l *Loader) Load(page *Page) error {
	t := l.table
	t.lruClock = page.Clock
	t.minutes = minutes{first: page.Since, reference: page.Reference, latest: page.Latest}
	if len(page.Hidden) > 0 && len(l.familyIDs)+len(l.holderIDs) > 0 {
		return errors.New("a page other than the first lists hidden instances")
	}
	for _, instance := range page.Hidden {
		t.hidden[instance] = true
	}
	for _, f := range page.Families {
		if f.Width < 1 || f.Width > MaxHash || f.validRanks() == 0 {
			return fmt.Errorf("key family %+v has an invalid hash width or first rank", f)
		}
		l.familyIDs = append(l.familyIDs, t.internFamily(f))
		l.olderSeeds = append(l.olderSeeds, f.seed(fixedtext.QuoteUnicode15))
	}
	for _, h := range page.Holders {
		l.holderIDs = append(l.holderIDs, t.internHolder(h))
	}
	unread := *page
	for _, pageRow := range page.Rows {
		if err := l.loadRow(pageRow, &unread); err != nil {
			return err
		}
	}
	if len(unread.Hashes)+len(unread.Held)+len(unread.Accesses) > 0 {
		return fmt.Errorf("the page has data after its last row: %s", unread.describeColumns())
	}
	return nil
}

// describeColumns returns the lengths of the page's variable-length columns, for an error message.
func (p *Page) describeColumns() string {
	return fmt.Sprintf("%d bytes of hashes, %d records and %d access counts",
		len(p.Hashes), len(p.Held), len(p.Accesses))
}

// lruClockBits is the number of bits that a row has for the LRU clock.
const lruClockBits = 48

// loadRow validates one row of a page and adds it to the table. It consumes the row's hash, records and access counts
// from the front of the columns in unread.
func (l *Loader) loadRow(pageRow Row, unread *Page) error {
	t := l.table
	if int(pageRow.Family) >= len(l.familyIDs) {
		return fmt.Errorf("a row refers to key family %d, but there are only %d", pageRow.Family, len(l.familyIDs))
	}
	familyID := l.familyIDs[pageRow.Family]
	family := &t.families.entries[familyID]
	width := family.key.Width
	numCounts := bits.OnesCount16(pageRow.Counted)
	if pageRow.Held == 0 {
		return fmt.Errorf("row %+v has no records", pageRow)
	}
	if width > len(unread.Hashes) || int(pageRow.Held) > len(unread.Held) || numCounts > len(unread.Accesses) {
		return fmt.Errorf("row %+v needs more data than the page has left: %s", pageRow, unread.describeColumns())
	}
	stamp := rows.Stamp(cmp.Or(pageRow.Stamp, uint32(pageRow.Minute)))
	if pageRow.Used > t.lruClock || pageRow.Used>>lruClockBits != 0 || pageRow.Minute > rows.MaxMinute ||
		!stamp.Valid() {
		return fmt.Errorf("row %+v has an invalid time of last use (the LRU clock is %d)", pageRow, t.lruClock)
	}

	hash := unread.Hashes[:width]
	unread.Hashes = unread.Hashes[width:]
	var key rows.Chunk
	setRowKey(&key, hash, familyID, family.value.seed)
	rowNum := t.allocRow(&key, hash)
	l.pendingIndex.Add(rowNum, key.Sum)
	row := t.rows.At(rowNum)

	var ranks uint16
	for _, pageRecord := range unread.Held[:pageRow.Held] {
		if int(pageRecord.Holder) >= len(l.holderIDs) || pageRecord.Ranks == 0 {
			return fmt.Errorf("record %+v has no ranks, or refers to none of the %d holders",
				pageRecord, len(l.holderIDs))
		}
		holderID := l.holderIDs[pageRecord.Holder]
		ranks |= pageRecord.Ranks
		if l.cachedSizeID == 0 || pageRecord.Size != l.cachedSize {
			l.cachedSize = pageRecord.Size
			l.cachedSizeID = t.internSize(pageRecord.Size)
		}
		record := rows.NewRecord(holderID, l.cachedSizeID, pageRecord.Ranks)
		t.addRecord(row, record)
		t.accountRecord(familyID, key.Sum, record, 0, pageRecord.Ranks)
		if seed := l.olderSeeds[pageRow.Family]; seed != family.value.seed {
			var older rows.Chunk
			setRowKey(&older, hash, familyID, seed)
			l.olderTerms[t.holders.entries[holderID].value.Holder] +=
				recordDigest(older.Sum, pageRecord.Size, pageRecord.Ranks) -
					recordDigest(key.Sum, pageRecord.Size, pageRecord.Ranks)
		}
	}
	if ranks&^family.value.validRanks != 0 || pageRow.Counted&^ranks != 0 {
		return fmt.Errorf("a row of key family %+v has invalid rank masks: %#x stored, %#x with access counts",
			family.key, ranks, pageRow.Counted)
	}
	unread.Held = unread.Held[pageRow.Held:]

	row.SetLastUsed(pageRow.Used)
	row.SetStamp(stamp)
	if numCounts > 0 { // The format has a count per rank, but the table has one per row.
		row.Accesses = uint32(min(slices.Max(unread.Accesses[:numCounts]), math.MaxUint32))
		unread.Accesses = unread.Accesses[numCounts:]
	}
	return nil
}
