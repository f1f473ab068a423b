package chunks

import (
	"math"
	"math/bits"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// step is what a call does to one chunk.
type step struct {
	run   *Run
	ranks uint16
	size  uint32 // the number of the run's size, if it is stored and said
	hash  []byte
}

// each calls do for each chunk of the runs. With create, new families and sizes get numbers; else
// chunks of new families are left out. Ranks that a family cannot have are, too.
//
// The caller has the lock. It is free for readers between two groups of chunks.
func (t *Table) each(families []Family, runs []Run, create bool, do func(*rows.Chunk, *step)) {
	n := 0
	flush := func() {
		t.rows.Prefetch(t.batch[:n])
		for i := range t.batch[:n] {
			do(&t.batch[i], &t.steps[i])
		}
		n = 0
	}
	t.known = append(t.known[:0], make([]uint32, len(families))...)
	for i := range runs {
		r := &runs[i]
		f, known := &families[r.Family], &t.known[r.Family]
		if f.Width < 1 || f.Width > MaxHash {
			continue
		}
		if *known == 0 && create {
			*known = t.family(*f)
		} else if *known == 0 {
			*known = t.families.of[*f]
		}
		number, info := *known, &t.families.all[*known].of
		s, seed := step{run: r, ranks: r.Ranks & info.ranks}, info.seed
		if s.ranks == 0 {
			continue
		}
		if create && r.Size != SizeKept {
			s.size = t.size(r.Size)
		}
		for hashes := r.Hashes; len(hashes) >= f.Width; hashes = hashes[f.Width:] {
			s.hash = hashes[:f.Width]
			name(&t.batch[n], s.hash, number, seed)
			t.steps[n] = s
			if n++; n == len(t.batch) {
				flush()
				t.mu.Unlock()
				t.mu.Lock()
			}
		}
	}
	flush()
	clear(t.steps[:]) // they refer to the caller's hashes
	t.freeIdle()
}

// touch tells who watches, if anybody does, that chunks have changed.
func (t *Table) touch(families []Family, runs []Run) {
	if w := t.watch.Load(); w != nil {
		w.note(families, runs)
	}
}

// Store adds placements, or replaces those that are there.
func (t *Table) Store(h Holder, families []Family, runs []Run) {
	t.mu.Lock()
	defer t.mu.Unlock()
	holder := t.holder(h)
	t.each(families, runs, true, func(c *rows.Chunk, s *step) {
		n := t.change(c)
		if n == 0 {
			n = t.newRow(c, s.hash)
			t.rows.Index(n, c.Sum)
		}
		r := t.rows.At(n)
		t.use(r)
		if s.size != 0 {
			t.put(r, c.Sum, rows.NewRecord(holder, s.size, s.ranks))
		} else {
			t.putKept(r, c.Sum, holder, s.ranks)
		}
		if h.Tier == L2 {
			t.clock++
			r.SetLastUsed(t.clock)
		}
	})
	t.touch(families, runs)
}

// putKept is put for ranks of which no size is said.
func (t *Table) putKept(r *rows.Row, sum uint64, holder uint32, ranks uint16) {
	var sizes [16]int64
	place, other := t.marks[holder].place, int64(0)
	for _, x := range t.rows.Records(r) {
		size := t.sizes.all[x.Size()].key
		other = max(other, size)
		if t.marks[x.Holder()].place == place {
			for of := x.Ranks(); of != 0; of &= of - 1 {
				sizes[bits.TrailingZeros16(of)] = size
			}
		}
	}
	if all := &t.families.all[r.Family].of.stored; other == 0 && all.keys > 0 {
		other = max(all.bytes/all.keys, 0) // the sum of absurd sizes can be too large
	}
	for ; ranks != 0; ranks &= ranks - 1 {
		rank := bits.TrailingZeros16(ranks)
		size := sizes[rank]
		if size == 0 {
			size = other
		}
		t.put(r, sum, rows.NewRecord(holder, t.size(size), 1<<rank))
	}
}

// put adds a record to a row, or adds its ranks to the one that is like it, and takes them from
// those that it replaces.
func (t *Table) put(r *rows.Row, sum uint64, x rows.Record) {
	before := uint16(0)
	for i, old := range t.rows.Records(r) {
		if old.SameHolderAndSize(x) {
			before = old.Ranks()
			t.rows.Records(r)[i] |= x
			break
		}
	}
	if before|x.Ranks() == before {
		return // as nearly always when a chunk is stored again
	}
	if before == 0 {
		t.append(r, x)
	}
	t.account(r.Family, sum, x, before, before|x.Ranks())
	if len(t.rows.Records(r)) > 1 {
		t.take(r, sum, t.marks[x.Holder()].place, x.Ranks(), x)
	}
}

// append adds a record that is like no other.
func (t *Table) append(r *rows.Row, x rows.Record) {
	t.rows.Add(r, x)
	t.holders.all[x.Holder()].users++
	t.sizes.all[x.Size()].users++
}

// take takes ranks from the records at a place, but for one that is like the last.
func (t *Table) take(r *rows.Row, sum uint64, place uint32, ranks uint16, but rows.Record) {
	records := t.rows.Records(r)
	for i := len(records) - 1; i >= 0; i-- { // from the end, since the last record fills gaps
		x := records[i]
		if x.Ranks()&ranks == 0 || t.marks[x.Holder()].place != place || x.SameHolderAndSize(but) {
			continue
		}
		rest := x.Ranks() &^ ranks
		t.account(r.Family, sum, x, x.Ranks(), rest)
		if records[i] = x.WithRanks(rest); rest == 0 {
			t.discard(r, i)
			records = t.rows.Records(r)
		}
	}
}

// Delete removes placements. Who reports it does not matter for a shared pool.
func (t *Table) Delete(h Holder, families []Family, runs []Run) {
	t.mu.Lock()
	defer t.mu.Unlock()
	place := t.places.of[h.place()]
	if place == 0 {
		return
	}
	t.each(families, runs, false, func(c *rows.Chunk, s *step) {
		n := t.change(c)
		if n == 0 {
			return
		}
		r := t.rows.At(n)
		if t.take(r, c.Sum, place, s.ranks, 0); r.Empty() {
			t.remove(n, c.Sum)
		}
	})
	t.touch(families, runs)
}

// Access notes reads of keys that have a placement. Those in L2 also make the chunk young. All ranks
// of an engine read a chunk, so only the reads of the first one are counted.
func (t *Table) Access(tier Tier, families []Family, runs []Run) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.each(families, runs, false, func(c *rows.Chunk, s *step) {
		n := t.rows.Find(c)
		if n == 0 {
			return
		}
		r, visible := t.rows.At(n), uint16(0)
		for _, x := range t.rows.Records(r) {
			if t.visible(x.Holder()) {
				visible |= x.Ranks()
			}
			if visible&1 != 0 && visible&s.ranks != 0 {
				break // the rest changes nothing, and the whole fleet has a system prompt and reads it
			}
		}
		if s.ranks&visible == 0 {
			return
		}
		if t.save(n); s.ranks&visible&-visible != 0 {
			r.Accesses = uint32(min(uint64(r.Accesses)+uint64(s.run.Times), math.MaxUint32))
		}
		if t.use(r); tier == L2 {
			t.clock++
			r.SetLastUsed(t.clock)
		}
	})
}
