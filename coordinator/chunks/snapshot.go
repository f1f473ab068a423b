package chunks

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Page is a part of what a table holds, in columns. A table has at least one, and they must be
// loaded in their order: rows name families and holders of earlier pages, too.
type Page struct {
	Clock    uint64   // of the whole table
	Since    int64    // likewise: the first minute that was known, or 0
	Hidden   []string // the hidden instances, sorted; in the first page only
	Families []Family // those that no earlier page has
	Holders  []Holder // the same
	Rows     []Row
	Hashes   []byte   // of the rows, as many bytes for each as its family says
	Held     []Held   // of the rows
	Accesses []uint64 // of the rows' ranks, where they are not 0
}

// Row is one chunk of one family. Its hash, holders and accesses follow those of the row before.
type Row struct {
	Family  uint32 // its place among the families of all pages
	Held    uint32 // how many of the page's Held are this row's
	Counted uint16 // the ranks that have been accessed
	Used    uint64 // when it was needed last, by the table's clock; less than 1<<48
	Minute  uint16 // when it was stored or read last; 0 if unknown
}

// Held is what one holder keeps of a row.
type Held struct {
	Holder uint32 // its place among the holders of all pages
	Ranks  uint16
	Size   int64
}

// Snapshot is a table as it was at one time. One goroutine can read it while the table changes:
// the writer puts a row aside before it first changes it.
type Snapshot struct {
	table   *Table
	digest  digest
	marks   []mark
	since   int64
	at, end uint32            // the rows that are still to be read
	aside   map[uint32]*aside // of these, as they were

	// The numbers that families and holders have in the pages, by those that they have in the
	// table, plus 1.
	families, holders   []uint32
	nFamilies, nHolders uint32
}

// aside is a row with what is elsewhere in the table.
type aside struct {
	rows.Row
	list []rows.Record // if there are more than a row has
	long string
}

// Snapshot returns the table as it is now. Only the writer may call it. Release it early: until
// then, the first change of each chunk costs more, and nothing is swept.
func (t *Table) Snapshot() *Snapshot {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := &Snapshot{table: t, digest: t.digest(), marks: slices.Clone(t.marks), since: t.since,
		at: 1, end: t.rows.End(), aside: map[uint32]*aside{}}
	t.snapshots = append(t.snapshots, s)
	return s
}

// Release ends a snapshot. A second call does nothing.
func (s *Snapshot) Release() {
	s.table.mu.Lock()
	defer s.table.mu.Unlock()
	s.table.snapshots = slices.DeleteFunc(s.table.snapshots, func(other *Snapshot) bool { return other == s })
	s.at, s.end, s.aside, s.marks = 0, 0, nil, nil
}

// Digest returns the digest of what the table held. It is known without reading it.
func (s *Snapshot) Digest() Digest { return s.digest.sum() }

// save puts a row aside for the snapshots that have not read it, before it changes.
func (t *Table) save(n uint32) {
	for _, s := range t.snapshots {
		if n < s.at || n >= s.end {
			continue
		}
		if s.aside[n] == nil {
			r := &aside{Row: *t.rows.At(n), long: t.long[n]}
			if all := t.rows.Records(&r.Row); len(all) > 2 {
				r.list = slices.Clone(all)
			}
			s.aside[n] = r
		}
	}
}

// Pages yields all that the table held. A page is valid until the next. Call it once, before
// Release.
func (s *Snapshot) Pages() iter.Seq[*Page] {
	return func(yield func(*Page) bool) {
		p := &Page{Clock: s.digest.clock, Since: s.since, Hidden: s.digest.hidden}
		for more := true; more; {
			for more = s.read(p); more && len(p.Rows) < 4096 && len(p.Held) < 16384; {
				more = s.read(p)
			}
			if !yield(p) {
				return
			}
			*p = Page{
				Clock: s.digest.clock, Since: s.since, Families: p.Families[:0], Holders: p.Holders[:0],
				Rows: p.Rows[:0], Hashes: p.Hashes[:0], Held: p.Held[:0], Accesses: p.Accesses[:0],
			}
		}
	}
}

// read appends some rows to a page, and reports whether there are more. They are few, so that the
// writer does not wait long.
func (s *Snapshot) read(p *Page) (more bool) {
	t := s.table
	t.mu.RLock()
	defer t.mu.RUnlock()
	if s.aside == nil {
		panic("bug: a snapshot is read after its release")
	}
	for to := min(s.end, s.at+512); s.at < to; s.at++ {
		r := s.aside[s.at]
		if r == nil {
			r = &aside{Row: *t.rows.At(s.at), long: t.long[s.at]}
		}
		s.add(p, r)
		delete(s.aside, s.at)
	}
	return s.at < s.end
}

func (s *Snapshot) add(p *Page, r *aside) {
	t, x, ranks, records := s.table, Row{Used: r.LastUsed(), Minute: r.Minute()}, uint16(0), r.list
	if records == nil {
		records = s.table.rows.Records(&r.Row)
	}
	for _, y := range records {
		if s.marks[y.Holder()].dropped {
			continue
		}
		holder, isNew := numberIn(&s.holders, &s.nHolders, y.Holder())
		if isNew {
			p.Holders = append(p.Holders, t.holders.all[y.Holder()].key)
		}
		p.Held = append(p.Held, Held{holder, y.Ranks(), t.sizes.all[y.Size()].key})
		x.Held++
		ranks |= y.Ranks()
	}
	if x.Held == 0 {
		return
	}
	n, isNew := numberIn(&s.families, &s.nFamilies, r.Family)
	if x.Family = n; isNew {
		p.Families = append(p.Families, t.families.all[r.Family].key)
	}
	p.Hashes = t.appendHash(p.Hashes, &r.Row, r.long)
	if r.Accesses != 0 {
		x.Counted = ranks
		for ; ranks != 0; ranks &= ranks - 1 {
			p.Accesses = append(p.Accesses, uint64(r.Accesses))
		}
	}
	p.Rows = append(p.Rows, x)
}

// numberIn returns the number in pages of what has the given one in the table.
func numberIn(numbers *[]uint32, next *uint32, n uint32) (number uint32, isNew bool) {
	for int(n) >= len(*numbers) {
		*numbers = append(*numbers, 0)
	}
	at := &(*numbers)[n]
	if isNew = *at == 0; isNew {
		*next++
		*at = *next
	}
	return *at - 1, isNew
}
