package chunks

import (
	"cmp"
	"math/bits"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Found is what Lookup finds. Its memory is used again by the next one.
type Found struct {
	Chunks []Chunk // one for each hash
	copies []Copy
}

// Chunk is what is known of up to 16 ranks of a chunk.
type Chunk struct {
	Copies   []Copy     // sorted by instance, tier and backend; a rank's are those that have its bit
	Accesses [16]uint64 // of each rank that has a copy
}

// Copy is what a holder keeps of a chunk: equal parts of some of its ranks.
type Copy struct {
	*Holder        // never changes
	Size    int64  // of each part
	Ranks   uint16 // as in a Run
}

// A lookup reads so many chunks, or little more than so many copies, under one lock. The writer
// waits for as long.
const (
	chunksAtOnce = 256
	copiesAtOnce = 4096
)

// Lookup finds chunks of a family, all its ranks at once. See World for engines with more.
func (t *Table) Lookup(f Family, hashes []byte, into *Found) {
	into.Chunks, into.copies = into.Chunks[:0], into.copies[:0]
	if f.Width < 1 || f.Width > MaxHash {
		return
	}
	for len(hashes) >= f.Width {
		first, most := len(into.Chunks), len(into.copies)+copiesAtOnce
		var found [chunksAtOnce]*rows.Row
		t.mu.RLock()
		for _, r := range t.rowsOf(f, hashes[:min(len(hashes)/f.Width, len(found))*f.Width], found[:0]) {
			if t.describe(r, into); len(into.copies) >= most {
				break
			}
		}
		t.mu.RUnlock()
		for _, c := range into.Chunks[first:] {
			if len(c.Copies) > 1 {
				slices.SortFunc(c.Copies, Copy.compare)
			}
		}
		hashes = hashes[(len(into.Chunks)-first)*f.Width:]
	}
}

// rowsOf appends the row of each chunk, or nil. The waits for memory overlap.
func (t *Table) rowsOf(f Family, hashes []byte, into []*rows.Row) []*rows.Row {
	number := t.families.of[f]
	if number == 0 {
		return append(into, make([]*rows.Row, len(hashes)/f.Width)...)
	}
	seed := t.families.all[number].of.seed
	var group [32]rows.Chunk
	for len(hashes) > 0 {
		n := 0
		for ; n < len(group) && len(hashes) > 0; n++ {
			name(&group[n], hashes[:f.Width], number, seed)
			hashes = hashes[f.Width:]
		}
		t.rows.Prefetch(group[:n])
		for i := range n {
			var r *rows.Row
			if at := t.rows.Find(&group[i]); at != 0 {
				r = t.rows.At(at)
			}
			into = append(into, r)
		}
	}
	return into
}

// rowOf returns the row of a chunk, or nil.
func (t *Table) rowOf(f Family, hash []byte) *rows.Row {
	if f.Width != len(hash) || len(hash) == 0 {
		return nil
	}
	var one [1]*rows.Row
	return t.rowsOf(f, hash, one[:0])[0]
}

// describe appends what is visible of a row, in no order.
func (t *Table) describe(r *rows.Row, into *Found) {
	from, ranks := len(into.copies), uint16(0)
	if r != nil {
		for _, x := range t.rows.Records(r) {
			if t.visible(x.Holder()) {
				holder, size := t.holders.all[x.Holder()].of.Holder, t.sizes.all[x.Size()].key
				into.copies = append(into.copies, Copy{holder, size, x.Ranks()})
				ranks |= x.Ranks()
			}
		}
	}
	into.Chunks = append(into.Chunks, Chunk{Copies: into.copies[from:len(into.copies):len(into.copies)]})
	if r == nil || r.Accesses == 0 {
		return
	}
	for found := &into.Chunks[len(into.Chunks)-1]; ranks != 0; ranks &= ranks - 1 {
		found.Accesses[bits.TrailingZeros16(ranks)] = uint64(r.Accesses)
	}
}

func (c Copy) compare(other Copy) int {
	if order := c.Holder.compare(other.Holder); order != 0 {
		return order
	}
	return cmp.Compare(c.Ranks, other.Ranks)
}

// compare gives the order of a key's placements. Where instance, tier and backend are equal, one
// is in a shared pool.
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

// Find returns a key's placements. The entry's memory is used again.
func (t *Table) Find(k Key, into *Entry) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.entry(k, Filter{}, into)
}

// entry fills in the selected placements of a key, and reports whether there are any.
func (t *Table) entry(k Key, f Filter, into *Entry) (found bool) {
	into.Key, into.Placements, into.Accesses = k, into.Placements[:0], 0
	family, rank := k.Family()
	if r := t.rowOf(family, k.Hash); r != nil {
		t.fill(r, rank, f, into)
	}
	return len(into.Placements) > 0
}

// fill adds what a row has of a rank.
func (t *Table) fill(r *rows.Row, rank int, f Filter, into *Entry) {
	for _, x := range t.rows.Records(r) {
		if h := t.holders.all[x.Holder()].of.Holder; x.Ranks()&(1<<rank) != 0 && t.visible(x.Holder()) && f.has(h) {
			into.Placements = append(into.Placements, Placement{*h, t.sizes.all[x.Size()].key})
		}
	}
	if len(into.Placements) > 0 {
		slices.SortFunc(into.Placements, func(a, b Placement) int { return a.Holder.compare(&b.Holder) })
		into.Accesses = uint64(r.Accesses)
	}
}

// selects returns what a scan takes.
func (f *Filter) selects() func(*Holder) bool {
	if *f == (Filter{}) {
		return nil
	}
	return f.has
}

func (f *Filter) has(h *Holder) bool {
	return (f.Tier == 0 || h.Tier == f.Tier) &&
		(f.Instance == "" || h.Instance == f.Instance) && (f.Backend == "" || h.Backend == f.Backend)
}

// Groups returns the groups, besides 0, in which a rank's part of a chunk is stored, ascending.
func (t *Table) Groups(k Key) (groups []int64) {
	f, _ := k.Family()
	var e Entry
	for _, k.Group = range t.GroupsOf(f) {
		if t.Find(k, &e) {
			groups = append(groups, k.Group)
		}
	}
	return groups
}

// Clock returns when the last chunk was stored or needed in L2. It counts those times.
func (t *Table) Clock() uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.clock
}

// Used returns when any rank of a key's chunk was last stored or needed in L2, by the Clock. 0: the
// chunk is unknown.
func (t *Table) Used(k Key) uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	family, _ := k.Family()
	if r := t.rowOf(family, k.Hash); r != nil {
		return r.LastUsed()
	}
	return 0
}

// Has reports whether somebody has any part of a chunk.
func (t *Table) Has(families []Family, hash []byte) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.ContainsFunc(families, func(f Family) bool { return t.has(f, hash) })
}

func (t *Table) has(f Family, hash []byte) bool {
	r := t.rowOf(f, hash)
	return r != nil && slices.ContainsFunc(t.rows.Records(r), func(x rows.Record) bool { return t.visible(x.Holder()) })
}

// maxAsked is in how many families Held and FamiliesWith look for a chunk.
const maxAsked = 1000

// Held reports whether somebody has any part of a chunk, in whichever family. If there are too
// many families to look in all, it says so.
func (t *Table) Held(hash []byte) bool {
	all, few := t.FamiliesWith(hash, nil)
	return len(all) > 0 || !few
}

// FamiliesWith appends the families in which somebody has a chunk. If there are too many families to
// look in all, it says so.
func (t *Table) FamiliesWith(hash []byte, into []Family) (all []Family, few bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if t.live.families > maxAsked {
		return into, false
	}
	for f := range t.families.of {
		if t.has(f, hash) {
			into = append(into, f)
		}
	}
	return into, true
}
