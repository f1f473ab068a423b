package chunks

import (
	"fmt"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Loader builds a table from the pages of a snapshot. Create it with NewLoader.
type Loader struct {
	table             *Table
	families, holders []uint32 // their numbers in the table, by those in the pages
	lastSize          int64
	size              uint32 // its number
	slots             rows.PendingIndex
}

// NewLoader returns a loader of a new table.
func NewLoader(o Options) *Loader { return &Loader{table: New(o)} }

// Table returns the table, after the last page. Only if its Digest is the snapshot's, each row has
// come, and has come once. A second call returns the same.
func (l *Loader) Table() *Table {
	l.table.rows.IndexAll(&l.slots)
	l.slots = rows.PendingIndex{}
	l.table.freeIdle()
	return l.table
}

// Load adds the next page, and keeps nothing of it. An error says what is wrong with it; the
// table is then useless.
func (l *Loader) Load(p *Page) error {
	t := l.table
	t.clock, t.since = p.Clock, p.Since
	if len(p.Hidden) > 0 && len(l.families)+len(l.holders) > 0 {
		return fmt.Errorf("hidden instances after the first page")
	}
	for _, instance := range p.Hidden {
		t.hidden[instance] = true
	}
	for _, f := range p.Families {
		if f.Width < 1 || f.Width > MaxHash || f.ranks() == 0 {
			return fmt.Errorf("family %+v", f)
		}
		l.families = append(l.families, t.family(f))
	}
	for _, h := range p.Holders {
		l.holders = append(l.holders, t.holder(h))
	}
	rest := *p
	for _, x := range p.Rows {
		if err := l.row(x, &rest); err != nil {
			return err
		}
	}
	if len(rest.Hashes)+len(rest.Held)+len(rest.Accesses) > 0 {
		return rest.fault("nothing more")
	}
	return nil
}

// fault returns an error for a page that does not go on as it should.
func (p *Page) fault(want any) error {
	return fmt.Errorf("%d bytes of hashes, %d placements and %d counts are left, want %+v",
		len(p.Hashes), len(p.Held), len(p.Accesses), want)
}

// row adds a row, and takes its columns from the rest of the page.
func (l *Loader) row(x Row, rest *Page) error {
	t, counted := l.table, bits.OnesCount16(x.Counted)
	if int(x.Family) >= len(l.families) {
		return fmt.Errorf("family %d of %d", x.Family, len(l.families))
	}
	family := l.families[x.Family]
	f := &t.families.all[family]
	if len(rest.Hashes) < f.key.Width || x.Held == 0 || int(x.Held) > len(rest.Held) ||
		counted > len(rest.Accesses) || x.Used > t.clock || x.Used>>48 != 0 || x.Minute > rows.MaxMinute {
		return rest.fault(x)
	}
	var c rows.Chunk
	name(&c, rest.Hashes[:f.key.Width], family, f.of.seed)
	n := t.newRow(&c, rest.Hashes[:f.key.Width])
	rest.Hashes = rest.Hashes[f.key.Width:]
	l.slots.Add(n, c.Sum)
	r := t.rows.At(n)
	ranks := uint16(0)
	for _, y := range rest.Held[:x.Held] {
		if int(y.Holder) >= len(l.holders) || y.Ranks == 0 {
			return fmt.Errorf("placement %+v with %d holders", y, len(l.holders))
		}
		holder := l.holders[y.Holder]
		ranks |= y.Ranks
		if l.size == 0 || y.Size != l.lastSize {
			l.lastSize, l.size = y.Size, t.size(y.Size)
		}
		record := rows.NewRecord(holder, l.size, y.Ranks)
		t.append(r, record)
		t.account(family, c.Sum, record, 0, y.Ranks)
	}
	if ranks&^f.of.ranks != 0 || x.Counted&^ranks != 0 {
		return fmt.Errorf("ranks %x, counted %x, of %+v", ranks, x.Counted, f.key)
	}
	rest.Held = rest.Held[x.Held:]
	r.SetLastUsed(x.Used)
	r.SetMinute(x.Minute)
	if counted > 0 {
		r.Accesses = uint32(min(slices.Max(rest.Accesses[:counted]), 1<<32-1))
		rest.Accesses = rest.Accesses[counted:]
	}
	return nil
}
