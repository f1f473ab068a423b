package directory

import (
	"cmp"
	"math"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Warm is one step of what another coordinator knew of the fleet before this cluster began.
// There is at most one such source: the first one counts.
type Warm struct {
	Source string // what Position calls it: WarmSource and a name
	Step   int64  // from 0
	Last   bool
	// Cursors are of servers that have not reported anything here yet. They come first.
	Cursors []Cursor
	// Quotas and DefaultQuota (one more than it is, 0 for none) are taken where there is none yet.
	Quotas       []Quota
	DefaultQuota int64
	// Batches store placements and count accesses, whatever has come of their streams. What
	// they say of a place in its stream is ignored.
	Batches []Batch
}

// WarmSource begins the names of sources of Warm, and WarmDone is their position at the end.
const (
	WarmSource = "warm start "
	WarmDone   = math.MaxInt64
)

// Warm applies a step if it is the next one of the first source, and returns which one is next
// then: WarmDone after the last one, or -1 if there was another source.
func (d *Directory) Warm(w *Warm) (next int64) {
	d.mu.Lock()
	first, known := d.warm()
	switch {
	case known && first.Source != w.Source, !known && d.positions.len() >= MaxPositions:
		d.mu.Unlock()
		return -1
	case first.Next != w.Step: // it was applied before, or comes too early
		d.mu.Unlock()
		return first.Next
	}
	if next = w.Step + 1; w.Last {
		next = WarmDone
	}
	d.positions.set(w.Source, Position{w.Source, next})
	for _, c := range w.Cursors {
		if !d.streams.has(c.Instance) && d.makeRoomForStream() {
			d.streams.set(c.Instance, c)
			d.joined.Add(1)
		}
	}
	for _, q := range w.Quotas {
		if !d.quotas.has(q.Salt) && d.newQuotaFits(q.Salt) {
			d.quotas.set(q.Salt, q)
		}
	}
	d.defaultQuota = cmp.Or(d.defaultQuota, w.DefaultQuota)
	var taken []*Batch
	for i := range w.Batches {
		b := &w.Batches[i]
		if b.Type == Access || b.Tier == chunks.L2 || b.Shared || d.lives(b.Instance, b.Incarnation) {
			if b.Type == Store && d.storeLimit(b.Holder, b.Families, b.Runs) != "" {
				d.counts.Refused++
				continue
			}
			taken = append(taken, b)
			if !d.prefixStoreOnly {
				d.contents.put(b.Contents, d.indexed(d.chunkSize))
			}
		}
	}
	d.mu.Unlock()

	for _, b := range taken {
		d.storePrefixes(b.Contents)
		b.applyTo(d.Chunks())
	}
	return next
}

// lives reports whether a process of a server is the newest that is known, and has not left.
// Otherwise, its memory is gone.
func (d *Directory) lives(instance string, incarnation int64) bool {
	c, ok := d.streams.get(instance)
	return ok && c.Incarnation == incarnation && !c.Left
}

// WarmPosition returns how far a warm start has come, or false if none has begun.
func (d *Directory) WarmPosition() (Position, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.warm()
}

func (d *Directory) warm() (Position, bool) {
	for p := range d.positions.each() {
		if strings.HasPrefix(p.Source, WarmSource) {
			return *p, true
		}
	}
	return Position{}, false
}
