package chunks

import (
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// Table holds the placements. Create it with New.
//
// Concurrency: one writer, any number of readers. A reader may see a part of what one call
// changes, but each chunk as a whole.
type Table struct {
	mu    sync.RWMutex
	watch *atomic.Pointer[Watch]
	rows  *rows.Rows
	long  map[uint32]string // by row: the hashes of more than 32 bytes

	families numbers[Family, familyInfo]
	holders  numbers[Holder, held]
	places   numbers[place, []uint32] // and owners, with the holders that an instance has for itself
	sizes    numbers[int64, struct{}]
	marks    []mark // of the holders
	models   map[string]map[Family]*layout
	variants map[Space]map[Tags]*variant // by the space without deployment tags, and then by all tags
	tagged   int                         // what families with tags take
	// liveNameBytes is the length of the names of all families and holders that have placements.
	liveNameBytes int
	hidden        map[string]bool // instances

	live   counts // without what was dropped, and without sizes
	limits counts

	clock     uint64 // counts what makes chunks young
	dimmed    uint64 // see Dimmed
	dead      int64  // records of dropped holders
	swept     uint32 // the last row that Sweep has visited
	minute    uint16 // now, as rows have it; 0 if unknown
	since     int64  // the first minute that was known
	agedAt    int64  // when Sweep began to clear old minutes last
	toAge     uint32 // in how many rows it still has to
	snapshots []*Snapshot

	batch [32]rows.Chunk // scratch of each
	steps [32]step
	known []uint32
}

// familyInfo is what is computed from a family, and what there is of it.
type familyInfo struct {
	seed   uint64
	ranks  uint16
	layout *layout
	// variant is nil if the family has no deployment tags.
	variant *variant
	// isAdapter is true if the family has the tag of a LoRA adapter.
	isAdapter bool
	// nameBytes is the length of the family's model, salt and tags.
	nameBytes int
	stored    total // by all holders, hidden or not
}

// New returns an empty table.
func New(o Options) *Table {
	if o.Watch == nil {
		o.Watch = new(atomic.Pointer[Watch])
	}
	return &Table{
		watch: o.Watch, rows: rows.New(o.Memory), long: map[uint32]string{}, limits: limits,
		families: newNumbers[Family, familyInfo](), sizes: newNumbers[int64, struct{}](),
		holders: newNumbers[Holder, held](), places: newNumbers[place, []uint32](), marks: make([]mark, 1),
		models: map[string]map[Family]*layout{}, hidden: map[string]bool{},
		variants: map[Space]map[Tags]*variant{},
	}
}

// Bytes returns how much memory the rows take, with all that leads to them.
func (t *Table) Bytes() int64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.rows.Bytes()
}

// family returns a family's number.
func (t *Table) family(f Family) uint32 {
	n, created := t.families.number(f)
	if created {
		_, isAdapter := f.Tags.Get(tagLoRA)
		t.families.all[n].of = familyInfo{seed: f.seed(), ranks: f.ranks(), layout: t.join(&f),
			variant: t.joinVariant(&f), isAdapter: isAdapter, nameBytes: f.nameBytes()}
		t.noteTags(&f, 1)
	}
	return n
}

func (t *Table) size(size int64) uint32 {
	n, _ := t.sizes.number(size)
	if n >= rows.MaxSizes {
		panic("bug: placements have more than 67 million sizes")
	}
	return n
}

// freeIdle frees the numbers that nothing uses any more, unless a snapshot may read what they stand for.
func (t *Table) freeIdle() {
	if len(t.snapshots) > 0 {
		return
	}
	t.holders.freeIdle(func(n uint32) {
		m := t.marks[n]
		own := &t.places.all[m.owner].of
		*own = slices.DeleteFunc(*own, func(other uint32) bool { return other == n })
		t.places.leave(m.place)
		t.places.leave(m.owner)
		t.marks[n] = mark{}
	})
	t.places.freeIdle(nil)
	t.families.freeIdle(func(n uint32) {
		f := &t.families.all[n]
		t.quit(&f.key, f.of.layout)
		t.leaveVariant(&f.key, f.of.variant)
		t.noteTags(&f.key, -1)
	})
	t.sizes.freeIdle(nil)
}

// change returns a chunk's row, or 0, for a change: it is saved for snapshots, and without dead
// records.
func (t *Table) change(c *rows.Chunk) uint32 {
	n := t.rows.Find(c)
	if n == 0 {
		return 0
	}
	t.save(n)
	if t.dead > 0 && !t.clean(n) {
		return 0
	}
	return n
}

// newRow returns a row to which no slot leads yet.
func (t *Table) newRow(c *rows.Chunk, hash []byte) uint32 {
	n := t.rows.Alloc()
	t.save(n) // as the free row that it was
	*t.rows.At(n) = rows.Row{Hash: c.Hash, Family: c.Family}
	t.families.all[c.Family].users++
	if len(hash) > 32 {
		t.long[n] = string(hash)
	}
	return n
}

// remove frees a row without records.
func (t *Table) remove(n uint32, sum uint64) {
	t.families.leave(t.rows.At(n).Family)
	if len(t.long) > 0 {
		delete(t.long, n)
	}
	t.rows.Free(n, sum)
}

// clean removes the records of dropped holders, and reports whether any is left. Else the row is free.
func (t *Table) clean(n uint32) bool {
	r := t.rows.At(n)
	for i := 0; i < len(t.rows.Records(r)); {
		if x := t.rows.Records(r)[i]; t.marks[x.Holder()].dropped {
			t.discard(r, i)
			t.dead--
		} else {
			i++
		}
	}
	if !r.Empty() {
		return true
	}
	seed := t.families.all[r.Family].of.seed
	if hash := t.long[n]; hash != "" {
		t.remove(n, sumLong([]byte(hash), seed))
	} else {
		t.remove(n, sum(&r.Hash, seed))
	}
	return false
}

// discard removes a record that counts no more.
func (t *Table) discard(r *rows.Row, i int) {
	x := t.rows.Records(r)[i]
	t.rows.Remove(r, i)
	t.holders.leave(x.Holder())
	t.sizes.leave(x.Size())
}

// appendHash appends a row's hash as it came. long is what Table.long has of it.
func (t *Table) appendHash(dst []byte, r *rows.Row, long string) []byte {
	if long != "" {
		return append(dst, long...)
	}
	return r.Hash.Append(dst)[:len(dst)+t.families.all[r.Family].key.Width]
}
