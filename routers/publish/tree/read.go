package tree

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/routers"
)

// Item is what a reader has to do about a chunk: it is no longer in the tiers of First, then it is
// in those of Stored, and no longer in those of Last, which comes after everything is stored.
type Item struct {
	Model, Salt string
	Hash        string
	Blocks      int      // of the routers
	Names       []uint64 // of these blocks, by the tree's Namer; nil if it has none

	First, Stored, Last routers.Tiers

	// The rest is set if something is stored.
	Parent       string // "" for the first one of a prompt
	ParentBlocks int
	ParentNames  []uint64
	Text         routers.Text

	since uint64
}

// Read appends what to do about the chunks that have changed after a position, and returns the
// position that the reader has reached then. It ends after about so many tokens. None comes before
// its parent.
//
// Without again, the reader must know exactly what there was at its position: it has read to the
// end. With again, it may know anything: all tiers but the present ones are taken back. llm-d counts, so
// with best, these are, too, before they are stored.
func (v *View) Read(from uint64, again bool, most int, into []Item) (items []Item, to uint64) {
	if v.tree == nil {
		return into, from
	}
	v.tree.turn++
	again = again || from < v.lost
	begin, to := len(into), from
	i, _ := slices.BinarySearchFunc(v.told, from+1, func(e told, at uint64) int { return cmp.Compare(e.at, at) })
	k, _ := slices.BinarySearchFunc(v.changes, from+1, func(c change, at uint64) int { return cmp.Compare(c.at, at) })
	var touched []*chunk
	for size := 0; size < most; {
		var n *chunk
		var was routers.Tiers // what the reader knows; the first change of a chunk says it
		if k < len(v.changes) && (i == len(v.told) || v.changes[k].at < v.told[i].at) {
			c := v.changes[k]
			k++
			if to, n = c.at, c.chunk; c.since <= from {
				was = c.was
			}
		} else if i < len(v.told) {
			to, n = v.told[i].at, v.told[i].chunk
			i++
		} else {
			to = v.end
			break
		}
		if n == nil || n.read == v.tree.turn {
			continue
		}
		n.read = v.tree.turn
		touched = append(touched, n)
		into = append(into,
			Item{Model: n.model, Salt: n.salt, Hash: n.hash, Blocks: n.blocks, Names: n.names, Last: was})
		size += max(n.text.Len(), n.blocks, 1) // what is taken back has no text, but names
	}
	for i, n := range touched {
		into[begin+i].complete(n, v, again, to)
	}
	items = slices.DeleteFunc(into[begin:], func(i Item) bool { return i.First|i.Stored|i.Last == 0 })
	slices.SortStableFunc(items, func(a, b Item) int { return cmp.Compare(a.since, b.since) })
	return into[:begin+len(items)], to
}

// complete adds what there is, if Last is what the reader knows. A chunk that is told anew since a
// position behind the reader's is gone until then.
func (i *Item) complete(n *chunk, v *View, again bool, to uint64) {
	was, is := i.Last, n.mark(v)
	if is.since > to {
		is = mark{}
	}
	switch {
	case again:
		i.First, i.Stored, i.Last = v.tiers, is.tiers, 0
		if !v.best && is.tiers != 0 { // routers that do not count are not to lose sight of it
			i.First, i.Last = 0, v.tiers&^is.tiers
		}
	case is.tiers == 0: // or it is another item, because it was forgotten in between
		i.First, i.Last = was, 0
	default: // routers are not to lose sight of it
		i.Stored, i.Last = is.tiers&^was, was&^is.tiers
	}
	i.since = is.since
	if i.Stored != 0 {
		i.Text = n.text
		if n.parent != nil {
			i.Parent, i.ParentBlocks, i.ParentNames = n.parent.hash, n.parent.blocks, n.parent.names
		}
	}
}
