package tree

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

const (
	// keepAges is how many calls of Age a change is kept for, after the one in which it happened.
	keepAges = 5
	// maxChanges is how many changes all views keep together, 50 bytes each and the hashes of
	// chunks that are gone.
	maxChanges = 1 << 20
)

// View is what the pods of a server are to know: of each chunk, in which tiers it is told.
//
// Positions grow with every change. The chunks that are told have the position at which they were
// first told, so that in this order each comes after the one before it in its prompt.
type View struct {
	names   []string // IDs of the servers; several for a multi-node engine
	tiers   routers.Tiers
	best    bool
	tree    *Tree     // nil before Open
	servers []*server // in the order of names; the view is in the views of each
	end     uint64

	told []told
	gone int // entries of told without a chunk

	changes []change // that are not old yet
	lost    uint64   // position of the last one that was forgotten
}

// told is a chunk that is told since a position; nil if it was taken back.
type told struct {
	at    uint64
	chunk *chunk
}

// change is another one in the tiers of a chunk that was told since a position.
type change struct {
	at, since uint64
	chunk     *chunk
	was       routers.Tiers
	age       int
}

// mark is what a view tells of a chunk.
type mark struct {
	view  *View
	since uint64
	tiers routers.Tiers
}

// NewView returns a view of a server's copies in some tiers, which is empty until Tree.Open. With best, it is as llm-d
// needs it: only the tier that routers prefer is told of each chunk, and never twice, since llm-d counts.
func NewView(server string, tiers routers.Tiers, best bool) *View {
	return NewMultiNodeView([]string{server}, tiers, best)
}

// NewMultiNodeView is like NewView for an engine that stores one part of each chunk on each of several distinct
// servers. The view contains a chunk only while all of the servers hold it.
func NewMultiNodeView(servers []string, tiers routers.Tiers, best bool) *View {
	return &View{names: servers, tiers: tiers, best: best}
}

// Open makes views follow the tree. It looks at all chunks once.
func (t *Tree) Open(views ...*View) {
	fresh := map[*server][]*View{}
	for _, v := range views {
		v.tree, v.servers = t, nil
		for _, name := range v.names {
			s := t.server(name)
			s.views = append(s.views, v)
			v.servers = append(v.servers, s)
		}
		fresh[v.servers[0]] = append(fresh[v.servers[0]], v)
	}
	if len(views) == 0 {
		return
	}
	for _, s := range t.spaces {
		for _, n := range s.chunks {
			if !n.known || n.parent != nil {
				continue
			}
			for _, p := range n.copies {
				for _, v := range fresh[p.server] {
					t.refresh(n, v)
				}
			}
		}
	}
}

// Close takes back everything that a view tells, for those who read it from 0 again. It does not
// change any more.
func (t *Tree) Close(v *View) {
	for _, e := range v.told {
		if e.chunk != nil {
			e.chunk.unmark(v)
		}
	}
	t.changes -= len(v.changes)
	for _, s := range v.servers {
		s.views = slices.DeleteFunc(s.views, func(o *View) bool { return o == v })
		t.drop(s)
	}
}

// refresh decides anew what a view tells of a chunk, and of those behind it if they depend on it.
func (t *Tree) refresh(n *chunk, v *View) {
	was, is := n.mark(v).tiers, n.due(v)
	switch {
	case was == is:
	case was == 0:
		for open := []*chunk{n}; len(open) > 0; {
			n := open[len(open)-1]
			open = open[:len(open)-1]
			if is := n.due(v); is != 0 {
				v.tell(n, is)
				for c := n.child; c != nil; c = c.next {
					open = append(open, c)
				}
			}
		}
	case is == 0:
		all := []*chunk{n}
		for i := 0; i < len(all); i++ {
			for c := all[i].child; c != nil; c = c.next {
				if c.mark(v).tiers != 0 {
					all = append(all, c)
				}
			}
		}
		for _, n := range slices.Backward(all) { // the last of a prompt goes first
			t.note(v, n)
			v.untell(n)
		}
	default:
		t.note(v, n)
		n.marks[n.marked(v)].tiers = is
	}
}

// due returns in which tiers a view should tell a chunk.
func (c *chunk) due(v *View) routers.Tiers {
	if !c.known || c.blocks == 0 || c.parent != nil && c.parent.mark(v).tiers == 0 {
		return 0
	}
	tiers := c.commonTiers(v.servers) & v.tiers
	if v.best {
		tiers &= -tiers // the lowest bit
	}
	return tiers
}

// commonTiers returns the tiers in which all servers hold the chunk. If all hold it but have no tier in common, the
// result is Disk, because the engine waits for its slowest part.
func (c *chunk) commonTiers(servers []*server) routers.Tiers {
	common := ^routers.Tiers(0)
	for _, s := range servers {
		tiers := c.tiersAt(s)
		if tiers == 0 {
			return 0
		}
		common &= tiers
	}
	if common == 0 {
		return routers.Disk
	}
	return common
}

func (c *chunk) marked(v *View) int {
	return slices.IndexFunc(c.marks, func(m mark) bool { return m.view == v })
}

func (c *chunk) mark(v *View) mark {
	if i := c.marked(v); i >= 0 {
		return c.marks[i]
	}
	return mark{}
}

func (c *chunk) unmark(v *View) {
	i := c.marked(v)
	c.marks = slices.Delete(c.marks, i, i+1)
}

// tell comes after that of the chunk before. vLLM names salted ones by their salt, too, and those of an adapter by
// that.
func (v *View) tell(n *chunk, tiers routers.Tiers) {
	_, adapter := routers.SplitAdapter(n.model)
	if v.tree.name != nil && n.names == nil && n.salt == "" && adapter == "" {
		var before []byte
		if n.parent != nil {
			before = n.parent.after
		}
		n.names, n.after = v.tree.name(before, n.text)
	}
	v.end++
	v.told = append(v.told, told{v.end, n})
	n.marks = append(n.marks, mark{v, v.end, tiers})
}

func (v *View) untell(n *chunk) {
	i, _ := slices.BinarySearchFunc(v.told, n.mark(v).since, func(e told, at uint64) int {
		return cmp.Compare(e.at, at)
	})
	v.told[i].chunk = nil
	n.unmark(v)
	if v.gone++; v.gone > 64 && v.gone > len(v.told)/2 {
		v.told = slices.DeleteFunc(v.told, func(e told) bool { return e.chunk == nil })
		v.gone = 0
	}
}

// note remembers what a chunk was until now.
func (t *Tree) note(v *View, n *chunk) {
	m := n.mark(v)
	v.end++
	v.changes = append(v.changes, change{v.end, m.since, n, m.tiers, t.age})
	t.changes++
}

// Age forgets changes that are older than the last few calls. Readers that have not come to them
// yet never hear that those chunks are gone.
func (t *Tree) Age() {
	t.age++
	t.forgetChanges(func(all []change) int {
		young := slices.IndexFunc(all, func(c change) bool { return c.age+keepAges >= t.age })
		if young < 0 {
			return len(all)
		}
		return young
	})
}

// forgetChanges forgets the first changes of each view, as many as old returns.
func (t *Tree) forgetChanges(old func(all []change) int) {
	for _, s := range t.servers {
		for _, v := range s.views {
			if v.servers[0] != s {
				continue // Trim the view of a multi-node engine only once.
			}
			if n := old(v.changes); n > 0 {
				v.lost = v.changes[n-1].at
				v.changes = slices.Delete(v.changes, 0, n)
				t.changes -= n
			}
		}
	}
}

// Told returns how many chunks are told.
func (v *View) Told() int { return len(v.told) - v.gone }

// End returns the position of the last change.
func (v *View) End() uint64 { return v.end }

// Lost returns the position of the last change that is forgotten. Readers that were not as far
// have missed it.
func (v *View) Lost() uint64 { return v.lost }
