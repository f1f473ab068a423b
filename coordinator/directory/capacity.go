package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// DeclaredCapacity is the size limit that a server has reported for one of its holders, as the server's Cursor stores
// it.
type DeclaredCapacity struct {
	Tier    chunks.Tier
	Backend string
	Shared  bool
	Bytes   int64
}

// Capacity is a declared size limit together with the server process, tier and backend to which it applies.
type Capacity struct {
	chunks.Holder
	Bytes int64
}

// declareCapacity records the capacity in a Config batch that capacityLimit has accepted. A declaration consists of all
// batches with one revision. A newer revision replaces the declaration, and an older one is ignored.
func (c *Cursor) declareCapacity(b *Batch) {
	if b.Revision < c.Revision {
		return
	}
	var capacities []DeclaredCapacity
	if b.Revision == c.Revision {
		capacities = slices.Clone(c.Capacities)
	}
	declared := DeclaredCapacity{Tier: b.Tier, Backend: b.Backend, Shared: b.Shared, Bytes: b.Capacity}
	sameHolder := func(other DeclaredCapacity) bool {
		return other.Tier == declared.Tier && other.Backend == declared.Backend && other.Shared == declared.Shared
	}
	if i := slices.IndexFunc(capacities, sameHolder); i >= 0 {
		capacities[i] = declared
	} else {
		capacities = append(capacities, declared)
	}
	c.Revision = b.Revision
	c.Capacities = capacities
}

// Capacities returns the declared capacities of all servers, sorted by server ID.
func (d *Directory) Capacities() []Capacity {
	var capacities []Capacity
	for _, stream := range d.sortedCursors() {
		for _, declared := range stream.Capacities {
			holder := chunks.Holder{
				Instance:    stream.Instance,
				Incarnation: stream.Incarnation,
				Tier:        declared.Tier,
				Backend:     declared.Backend,
				Shared:      declared.Shared,
			}
			capacities = append(capacities, Capacity{Holder: holder, Bytes: declared.Bytes})
		}
	}
	return capacities
}
