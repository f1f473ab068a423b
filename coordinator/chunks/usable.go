package chunks

import (
	"cmp"
	"slices"
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// How much of a prompt can an engine load? It needs all ranks of a chunk that engines store, and its layers
// come in groups, which need different parts of the past: those with full attention all chunks, a sliding
// window the last few, a recurrent state the last one. Nobody says which group is which. So the first n chunks
// can be used if the last of them is there in all groups, and all of them are in at least one.
//
// That is too much only where a window is wider than a chunk and has lost one of those before the last.

// Prompt is a sequence of chunks from its beginning, and whose they are.
type Prompt struct {
	Space
	World  int // ranks of the engine; 0 stands for any number
	Width  int // of the hashes
	Hashes []byte
}

// Prefix is how many chunks of a prompt, from its beginning, an engine can load from a server or a
// shared pool.
type Prefix struct {
	Instance string // "" for a shared pool
	Backend  string // of a shared pool
	Chunks   int
	L1, L2   int // the same from one tier alone
}

// Usable returns who has the beginning of a prompt: those who have most first, then by instance and backend.
// A server's L1 and L2 may complement each other.
func (t *Table) Usable(p Prompt, into []Prefix) []Prefix {
	var c Coverage
	into = into[:0]
	t.Cover(p, 0, &c, func() { into = c.appendPrefixes(into) })
	return longestFirst(into)
}

// Match is Usable for an engine that stores these parts of each chunk.
func (t *Table) Match(world []Part, hashes []byte, into []Prefix) []Prefix {
	var c Coverage
	t.cover(world, hashes, 0, &c)
	return longestFirst(c.appendPrefixes(into[:0]))
}

// longestFirst keeps the best of each server and pool: another kind of engine can use other chunks.
func longestFirst(all []Prefix) []Prefix {
	slices.SortFunc(all, func(a, b Prefix) int {
		return cmp.Or(strings.Compare(a.Instance, b.Instance), strings.Compare(a.Backend, b.Backend))
	})
	n := 0
	for _, p := range all {
		if n > 0 && all[n-1].Instance == p.Instance && all[n-1].Backend == p.Backend {
			last := &all[n-1]
			last.Chunks, last.L1, last.L2 = max(last.Chunks, p.Chunks), max(last.L1, p.L1), max(last.L2, p.L2)
			continue
		}
		all[n] = p
		n++
	}
	all = all[:n]
	slices.SortStableFunc(all, func(a, b Prefix) int { return cmp.Compare(b.Chunks, a.Chunks) })
	return all
}

// Whole is which groups of a chunk a server or shared pool has, with all their ranks: a bit for each, in the
// order of an engine's parts. The three are for any tier, L1 and L2.
type Whole struct {
	Name   string // of the server, or the pool's backend
	Shared bool
	Groups [3]uint32
}

// Wholes finds out who has chunks, and appends that to a list for each: by name, servers before pools. It returns
// a bit for each group.
func (t *Table) Wholes(parts []Part, hashes []byte, lists [][]Whole) (groups uint32) {
	l := newLook(parts)
	defer l.end()
	for step := readAtOnce * parts[0].Width; len(hashes) > 0; hashes = hashes[min(step, len(hashes)):] {
		t.mu.RLock()
		l.chunks(t, hashes[:min(step, len(hashes))], func(bool) bool {
			for i := range l.all {
				if h := &l.all[i]; h.whole[0] != 0 {
					o := &t.places.all[h.owner].key
					lists[0] = append(lists[0], Whole{o.instance + o.backend, o.shared, h.whole})
				}
			}
			slices.SortFunc(lists[0], Whole.compare)
			lists = lists[1:]
			return true
		})
		t.mu.RUnlock()
		l.forget()
	}
	return l.groups
}

func (w Whole) compare(other Whole) int {
	order := strings.Compare(w.Name, other.Name)
	if order == 0 && w.Shared != other.Shared {
		if order = -1; w.Shared {
			order = 1
		}
	}
	return order
}

// look finds out what owners have of chunks.
type look struct {
	parts  []Part
	groups uint32 // a bit for each
	rows   []*rows.Row
	places []int32   // by owner: its place in all, plus 1
	all    []holding // of the current chunk
}

// holding is what an owner has: in any tier, in L1, and in L2.
type holding struct {
	owner uint32
	ranks [3]uint16 // of the current part
	whole [3]uint32 // groups of the current chunk
}

var looks = sync.Pool{New: func() any { return new(look) }}

func newLook(parts []Part) *look {
	l := looks.Get().(*look)
	l.parts, l.groups = parts, 0
	for i := range parts {
		if i == 0 || parts[i].Group != parts[i-1].Group {
			l.groups = l.groups<<1 | 1
		}
	}
	return l
}

func (l *look) forget() {
	for i := range l.all {
		l.places[l.all[i].owner] = 0
	}
	l.all = l.all[:0]
}

func (l *look) end() {
	l.forget()
	l.parts = nil
	clear(l.rows[:cap(l.rows)])
	looks.Put(l)
}

// readAtOnce is how many chunks are read before they are judged.
const readAtOnce = 32

// chunks fills l.all for one chunk after another and calls visit, until visit returns false. changed is false if l.all
// is the same as for the previous chunk.
func (l *look) chunks(t *Table, hashes []byte, visit func(changed bool) bool) {
	if len(l.parts) == 0 || l.parts[0].Width < 1 || l.parts[0].Width > MaxHash {
		return
	}
	l.places = append(l.places, make([]int32, max(0, len(t.places.all)-len(l.places)))...)
	for width := l.parts[0].Width; len(hashes) >= width; {
		n := min(readAtOnce, len(hashes)/width)
		l.rows = l.rows[:0]
		for i := range l.parts {
			l.rows = t.rowsOf(l.parts[i].Family, hashes[:n*width], l.rows)
		}
		for i := range n {
			changed := i == 0 || !l.likeLast(i, n)
			if changed {
				l.chunk(t, i, n)
			}
			if !visit(changed) {
				return
			}
		}
		hashes = hashes[n*width:]
	}
}

// likeLast reports whether a chunk has the holders of the one before, as nearly all of a prompt do.
func (l *look) likeLast(i, n int) bool {
	for ; i < len(l.rows); i += n {
		if a, b := l.rows[i-1], l.rows[i]; a == nil || b == nil || !a.SameInlineRecords(b) {
			return false
		}
	}
	return true
}

// chunk finds out who has the chunk at i of those in rows.
func (l *look) chunk(t *Table, i, n int) {
	for j := range l.all {
		l.all[j].whole = [3]uint32{l.groups, l.groups, l.groups}
	}
	group, before := uint32(1), uint32(0)
	for part := range l.parts {
		if part > 0 && l.parts[part].Group != l.parts[part-1].Group {
			group <<= 1
		}
		l.part(t, l.rows[part*n+i], l.parts[part].All, group, before)
		before |= group
	}
}

// part notes who has a part of the current chunk. Who has none of the parts before lacks their groups.
func (l *look) part(t *Table, r *rows.Row, all uint16, group, before uint32) {
	if r != nil {
		for _, x := range t.rows.Records(r) {
			m := &t.marks[x.Holder()]
			if m.hidden || m.dropped {
				continue
			}
			at := l.places[m.owner]
			if at == 0 {
				some := l.groups &^ before
				whole := [3]uint32{some, some, some}
				l.all = append(l.all, holding{owner: m.owner, whole: whole})
				at = int32(len(l.all))
				l.places[m.owner] = at
			}
			h := &l.all[at-1]
			h.ranks[0] |= x.Ranks()
			h.ranks[m.tier] |= x.Ranks()
		}
	}
	for i := range l.all {
		h := &l.all[i]
		for tier := range h.ranks {
			if all&^h.ranks[tier] != 0 {
				h.whole[tier] &^= group
			}
			h.ranks[tier] = 0
		}
	}
}
