package chunks

import (
	"iter"
	"math/bits"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// scan calls do, under the lock, for each row of which somebody has some ranks: who is wanted, or
// anybody if that is nil. After each 1 024 rows, or some thousand copies, it calls then without the
// lock, and ends if that returns false. A row that changes meanwhile is seen once, as it was or as it is.
func (t *Table) scan(wanted func(*Holder) bool, do func(n uint32, r *rows.Row, ranks uint16), then func() bool) {
	for at, end := uint32(1), uint32(2); at < end; {
		t.mu.RLock()
		end = t.rows.End()
		for to, copies := min(end, at+1024), 0; at < to && copies < 1<<13; at++ {
			r, ranks := t.rows.At(at), uint16(0)
			all := t.rows.Records(r) // a free row has none
			copies += len(all)
			for _, x := range all {
				if t.visible(x.Holder()) && (wanted == nil || wanted(t.holders.all[x.Holder()].of.Holder)) {
					ranks |= x.Ranks()
				}
			}
			if ranks != 0 {
				do(at, r, ranks)
			}
		}
		t.mu.RUnlock()
		if !then() {
			return
		}
	}
}

func always() bool { return true }

// Keys returns how many keys have a placement. It reads all rows, but the writer goes on.
func (t *Table) Keys() (n int64) {
	t.scan(nil, func(_ uint32, _ *rows.Row, ranks uint16) { n += int64(bits.OnesCount16(ranks)) }, always)
	return n
}

// scanned is what scans see of a chunk.
type scanned struct {
	Family
	ranks uint16
	hash  [MaxHash]byte
}

// chunks yields what scan sees, without the lock. It is valid until the next.
func (t *Table) chunks(wanted func(*Holder) bool) iter.Seq[*scanned] {
	return func(yield func(*scanned) bool) {
		var all []scanned
		t.scan(wanted, func(n uint32, r *rows.Row, ranks uint16) {
			all = append(all, scanned{Family: t.families.all[r.Family].key, ranks: ranks})
			t.appendHash(all[len(all)-1].hash[:0], r, t.long[n])
		}, func() bool {
			for i := range all {
				if !yield(&all[i]) {
					return false
				}
			}
			all = all[:0]
			return true
		})
	}
}

// Walk calls do for each key that has a placement in L2 at a place, which is that of the holder:
// of a shared pool, whoever reported it. The key's hash is valid until do returns.
//
// It reads all rows, but the writer goes on. A key that changes meanwhile may be left out, or come
// twice.
func (t *Table) Walk(h Holder, do func(Key)) {
	place := h.place()
	for c := range t.chunks(func(h *Holder) bool { return h.Backend == place.backend && h.place() == place }) {
		for ranks := c.ranks; ranks != 0; ranks &= ranks - 1 {
			do(c.Key(c.hash[:c.Width], JoinRank(c.Ranks, bits.TrailingZeros16(ranks))))
		}
	}
}

// Rows yields the hash of each chunk that somebody has, once for each family. It reads all rows, but
// the writer goes on. Both are valid until the next.
func (t *Table) Rows() iter.Seq2[*Family, []byte] {
	return func(yield func(*Family, []byte) bool) {
		for c := range t.chunks(nil) {
			if !yield(&c.Family, c.hash[:c.Width]) {
				return
			}
		}
	}
}

// HashesIncludingHidden is like Rows, but also yields the chunks that only hidden instances hold.
func (t *Table) HashesIncludingHidden() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		var hashes []byte
		var ends []int
		notDropped := func(x rows.Record) bool { return !t.marks[x.Holder()].dropped }
		for at, end := uint32(1), uint32(2); at < end; {
			hashes, ends = hashes[:0], ends[:0]
			t.mu.RLock()
			end = t.rows.End()
			for to := min(end, at+1024); at < to; at++ {
				r := t.rows.At(at)
				if slices.ContainsFunc(t.rows.Records(r), notDropped) {
					hashes = t.appendHash(hashes, r, t.long[at])
					ends = append(ends, len(hashes))
				}
			}
			t.mu.RUnlock()
			start := 0
			for _, next := range ends {
				if !yield(hashes[start:next]) {
					return
				}
				start = next
			}
		}
	}
}

// Claims yields the hashes of all chunks of which somebody has one of the first 16 ranks, once
// for each space. It reads all rows, but the writer goes on. A hash is valid until the next.
func (t *Table) Claims() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for f, hash := range t.Rows() {
			if f.Group == 0 && f.Ranks>>16&0xff == 0 && !yield(hash) {
				return
			}
		}
	}
}

// smallest keeps the n smallest of what it is given, in memory for twice as many.
type smallest[T any] struct {
	n       int
	compare func(a, b T) int
	all     []T
	full    bool // the largest of the n is all[n-1]
}

// admits reports whether add would keep a value.
func (s *smallest[T]) admits(x T) bool { return !s.full || s.compare(x, s.all[s.n-1]) < 0 }

func (s *smallest[T]) add(x T) {
	if !s.admits(x) {
		return
	}
	if s.all = append(s.all, x); len(s.all) >= 2*s.n {
		s.sorted()
	}
}

func (s *smallest[T]) sorted() []T {
	slices.SortFunc(s.all, s.compare)
	if len(s.all) >= s.n {
		s.all, s.full = s.all[:s.n], true
	}
	return s.all
}
