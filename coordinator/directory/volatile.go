package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// This file ties the placements of volatile L2 adapters to the process that stored them, like those of L1. The proposer
// of a batch says whether its adapter is volatile (Batch.Volatile), which needs format level 7.

// recordVolatile notes the adapter of a volatile batch in the stream. The first such batch of a process also removes
// what earlier processes have left in that adapter, because their batches may predate level 7. The caller holds d.mu,
// and has called recordMount.
func (d *Directory) recordVolatile(stream *Cursor, b *Batch) {
	adapterType := topology.Type(b.Backend)
	if !b.Volatile || slices.Contains(stream.Volatile, adapterType) {
		return
	}
	if !slices.Contains(stream.Mounts, Mount{Backend: b.Backend, Shared: b.Shared}) {
		return // The limit on mounts also bounds this list.
	}
	stream.Volatile = append(slices.Clone(stream.Volatile), adapterType)
	d.Chunks().DropL2(stream.Instance, func(h *chunks.Holder) bool {
		return topology.Type(h.Backend) == adapterType && h.Incarnation != stream.Incarnation
	})
}

// dropProcessPlacements removes the placements that end with a server's process: its L1, and what it has stored in
// volatile adapters. The caller holds d.mu, and has not yet replaced the stream.
func (d *Directory) dropProcessPlacements(id string) {
	d.Chunks().Drop(id)
	d.dropVolatile(id)
}

// dropVolatile empties the volatile adapters of a server. The index of an empty pool lacks nothing, so the private ones
// also lose their incomplete marks. The caller holds d.mu.
func (d *Directory) dropVolatile(id string) {
	stream, found := d.streams.get(id)
	if !found || len(stream.Volatile) == 0 {
		return
	}
	d.Chunks().DropL2(id, func(h *chunks.Holder) bool { return stream.isVolatile(h.Backend) })
	for _, adapterType := range stream.Volatile {
		d.unmarkPool(Pool{Instance: id, Backend: adapterType})
	}
}

// markVolatileLost marks the volatile pools of a server that has registered again after a deregistration emptied their
// index. If a new process reports, dropVolatile removes the marks again. The caller holds d.mu.
func (d *Directory) markVolatileLost(stream *Cursor) {
	for _, mount := range stream.Mounts {
		if !mount.Shared && stream.isVolatile(mount.Backend) {
			d.markPoolIncomplete(stream.pool(mount), poolLoss{certain: true, at: stream.Since})
		}
	}
}

func (c *Cursor) isVolatile(backend string) bool {
	return slices.Contains(c.Volatile, topology.Type(backend))
}

// volatileBackends returns the backends that some server has reported as volatile.
func (d *Directory) volatileBackends() map[string]bool {
	backends := map[string]bool{}
	for stream := range captureMap(d, &d.streams).each() {
		for _, mount := range stream.Mounts {
			if stream.isVolatile(mount.Backend) {
				backends[mount.Backend] = true
			}
		}
	}
	return backends
}
