package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Declared is the capacity that a server has declared for one of its holders.
type Declared struct {
	Tier    chunks.Tier
	Backend string
	Shared  bool
	Bytes   int64
}

// Capacity is a declared capacity together with its holder.
type Capacity struct {
	chunks.Holder
	Bytes int64
}

// declare records a capacity that capacityLimit has accepted. A declaration consists of the batches with one revision,
// and a newer revision replaces it.
func (c *Cursor) declare(b *Batch) {
	if b.Revision < c.Revision {
		return
	}
	var capacities []Declared
	if b.Revision == c.Revision {
		capacities = slices.Clone(c.Capacities)
	}
	declared := Declared{Tier: b.Tier, Backend: b.Backend, Shared: b.Shared, Bytes: b.Capacity}
	sameHolder := func(other Declared) bool {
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

// Capacities returns all declared capacities, sorted by instance.
func (d *Directory) Capacities() []Capacity {
	var capacities []Capacity
	for _, c := range d.cursors() {
		for _, declared := range c.Capacities {
			holder := chunks.Holder{
				Instance:    c.Instance,
				Incarnation: c.Incarnation,
				Tier:        declared.Tier,
				Backend:     declared.Backend,
				Shared:      declared.Shared,
			}
			capacities = append(capacities, Capacity{Holder: holder, Bytes: declared.Bytes})
		}
	}
	return capacities
}

// pools returns the L2 pools that a server has now. A declaration lists all of them. Without a declaration, they are
// the pools that the server has named in any batch.
func (c *Cursor) pools() (mounts []Mount) {
	if len(c.Capacities) == 0 {
		return c.Mounts
	}
	for _, declared := range c.Capacities {
		mount := Mount{Backend: declared.Backend, Shared: declared.Shared}
		if declared.Tier == chunks.L2 && !slices.Contains(mounts, mount) {
			mounts = append(mounts, mount)
		}
	}
	return mounts
}

// Adapters returns the backends of a server's L2 adapters, in the server's own order.
func (d *Directory) Adapters(instance string) (backends []string) {
	c, _ := find(d, &d.streams, instance)
	for _, m := range c.pools() {
		if m.Backend != p2pBackend && !slices.Contains(backends, m.Backend) {
			backends = append(backends, m.Backend)
		}
	}
	return backends
}
