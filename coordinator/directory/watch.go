package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/blend"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Text is a Content as the state keeps it. Nobody changes it.
type Text = blend.Chunk

// Watch makes w note what changes, until Unwatch. It returns false if somebody watches already.
func (d *Directory) Watch(w *chunks.Watch) bool { return d.watch.CompareAndSwap(nil, w) }

// Unwatch is the reverse of Watch.
func (d *Directory) Unwatch() { d.watch.Store(nil) }

// Applied wakes whoever watches: an entry was applied, or a snapshot restored.
func (d *Directory) Applied() {
	if w := d.watch.Load(); w != nil {
		w.Wake()
	}
}

// Mark is how far somebody has read the contents. The zero value is the beginning.
type Mark struct {
	loads, generation uint64
	read              int // of the younger generation
}

// Texts returns the contents that came after a mark, in the order in which they came, and the next
// mark. anew: others have gone since, and these are all there are. Some may come twice.
//
// Cost: after DropGenerations, any change makes Texts read the whole prefix store into memory. Use Prefixes instead.
func (d *Directory) Texts(since Mark) (pages [][]Text, next Mark, anew bool) {
	if d.usesPrefixStore() {
		d.mu.RLock()
		next = Mark{loads: d.loads, generation: d.Prefixes().Version(), read: -1}
		d.mu.RUnlock()
		if next == since {
			return nil, next, false
		}
		return [][]Text{d.Prefixes().All()}, next, true
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	c := &d.contents
	next = Mark{loads: d.loads, generation: c.generation}
	if n := len(c.young.pages); n > 0 {
		next.read = (n-1)*textPage + len(c.young.pages[n-1])
	}
	if since.loads != next.loads || since.generation != next.generation {
		return slices.Concat(c.old.pages, c.young.pages), next, true
	}
	if since.read == next.read {
		return nil, next, false
	}
	pages = slices.Clone(c.young.pages[since.read/textPage:])
	pages[0] = pages[0][since.read%textPage:]
	return pages, next, false
}
