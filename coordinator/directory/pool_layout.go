package directory

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// This file applies the layout of the L2 stores, which needs format level 6. See package topology.

// Layout returns the current layout of the L2 stores, which is immutable. It is nil before the first update.
func (d *Directory) Layout() *topology.Layout {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.layout
}

// ServerAdapters returns the L2 adapters that a server has now, in its own order and without those for P2P.
func (d *Directory) ServerAdapters(instance string) (adapters []topology.Adapter) {
	stream, _ := lookup(d, &d.streams, instance)
	for _, mount := range stream.currentMounts() {
		if mount.Backend != p2pBackend {
			adapters = append(adapters,
				topology.Adapter{Server: instance, Type: topology.Type(mount.Backend), Shared: mount.Shared})
		}
	}
	return adapters
}

// inStore returns a batch with the backend of the store to which its server writes. The caller holds d.mu.
func (d *Directory) inStore(b *Batch) *Batch {
	if b.Tier != chunks.L2 || !b.Shared {
		return b
	}
	attachment, _ := d.layout.Find(topology.Adapter{Server: b.Instance, Type: b.Backend, Shared: true})
	if attachment.Backend == b.Backend {
		return b
	}
	translated := *b
	translated.Backend = attachment.Backend
	return &translated
}

// recordServedModels records the models of an applied batch. A delete proves nothing, because a purge also deletes the
// objects of other fleets. The caller holds d.mu.
func (d *Directory) recordServedModels(b *Batch) {
	if b.Type != Store && b.Type != Access {
		return
	}
	for i := range b.Runs { // Families also has those of the entry's other batches.
		if model := b.Families[b.Runs[i].Family].Model; !d.layout.HasServed(model) {
			d.layout = d.layout.WithModels([]string{model})
		}
	}
}

// modelsServedSoFar returns the models whose placements come from cache events. A listing adds placements that look
// the same, so s3 pools count only if no repair has ever added a key.
func (d *Directory) modelsServedSoFar() []string {
	allFromEvents := d.RepairState().Added == 0
	models := map[string]bool{}
	d.Chunks().EachUsage(func(u topology.Usage) {
		inL1 := u.Backend == ""
		notListed := u.Incarnation != 0 && topology.Type(u.Backend) != "s3" // The format names this adapter.
		if allFromEvents || inL1 || notListed {
			models[u.Model] = true
		}
	})
	return slices.Sorted(maps.Keys(models))
}

// UpdateLayout applies an update, and reports whether it was planned for the current layout. Only the writer may call
// UpdateLayout.
func (d *Directory) UpdateLayout(update topology.Update) bool {
	current := d.Layout()
	if update.Revision != current.Revision() {
		return false
	}
	next, moves := current.Apply(update.Changes)
	if current == nil {
		next = next.WithModels(d.modelsServedSoFar())
	}
	if update.SetsPolicies {
		next = next.WithPolicies(update.Policies)
	}

	d.mu.Lock()
	d.layout = next
	movesOf := map[string][]int{} // server ID -> indexes in moves; a merge has the empty ID
	incarnations := map[string]int64{}
	for i, move := range moves {
		movesOf[move.From.Server] = append(movesOf[move.From.Server], i)
		if stream, found := d.streams.get(move.From.Server); found {
			incarnations[stream.Instance] = stream.Incarnation
		}
		d.moveMounts(move)
	}
	d.mu.Unlock()
	if len(moves) == 0 {
		return true
	}

	d.Chunks().MovePlacements(func(w topology.Writer) topology.Writer {
		for _, i := range slices.Sorted(slices.Values(slices.Concat(movesOf[w.Server], movesOf[""]))) {
			move := &moves[i]
			if w.Backend != move.From.Backend || w.Shared != move.From.Shared ||
				move.Action == topology.Relocate && w.Incarnation != incarnations[w.Server] {
				continue
			}
			if !move.To.Shared && w.Server != move.To.Server {
				w.Server = move.To.Server
				w.Incarnation = 0
			}
			w.Backend = move.To.Backend
			w.Shared = move.To.Shared
		}
		return w
	})
	d.unmarkAbandonedPools(moves)
	return true
}

func poolOfAttachment(a topology.Attachment) Pool {
	return PoolOf(&chunks.Holder{Instance: a.Server, Backend: a.Backend, Shared: a.Shared})
}

// moveMounts makes the streams name the new pool of a move. Both pools become incomplete: while they were one, a key
// that both stores hold had only one placement. The caller holds d.mu.
func (d *Directory) moveMounts(move topology.Move) {
	from := Mount{Backend: move.From.Backend, Shared: move.From.Shared}
	to := Mount{Backend: move.To.Backend, Shared: move.To.Shared}
	ids := []string{move.From.Server}
	switch move.Action {
	case topology.Merge:
		ids = slices.Collect(maps.Keys(d.streams.indexOf))
	case topology.Inherit:
		to = from // The previous server does not get the heir's adapter.
	}
	for _, id := range ids {
		if stream, found := d.streams.get(id); found && slices.Contains(stream.Mounts, from) {
			d.streams.edit(id).replaceMount(from, to)
		}
	}
	d.membersVersion.Add(1)

	source := poolOfAttachment(move.From)
	target := poolOfAttachment(move.To)
	var loss poolLoss
	if mark, found := d.incompletePools.get(source); found {
		loss = poolLoss{certain: mark.Certain, at: mark.Since}
	}
	for _, pool := range []Pool{source, target} {
		d.markPoolIncomplete(pool, loss)
		if d.repairs.Listing.Pool == pool {
			d.repairs.Listing.Filter = nil
		}
	}
	if !source.isShared() {
		d.disks.remove(source)
	}
	if move.Action == topology.Inherit {
		d.unmarkPool(source)
	}
}

// replaceMount renames a mount, or removes it if the server has the new one or that has another "shared" setting.
func (c *Cursor) replaceMount(from, to Mount) {
	c.Mounts = slices.Clone(c.Mounts)
	i := slices.Index(c.Mounts, from)
	if from.Shared != to.Shared || slices.Contains(c.Mounts, to) {
		c.Mounts = slices.Delete(c.Mounts, i, i+1)
	} else {
		c.Mounts[i] = to
	}
	c.Capacities = slices.Clone(c.Capacities)
	for i := range c.Capacities {
		if declared := &c.Capacities[i]; to.Shared && declared.Shared && declared.Backend == from.Backend {
			declared.Backend = to.Backend
		}
	}
}

// unmarkAbandonedPools removes the marks of the pools that moves have left without servers and keys.
func (d *Directory) unmarkAbandonedPools(moves []topology.Move) {
	inUse := map[Pool]bool{}
	for _, usage := range d.Chunks().StorageUsage() {
		if usage.Tier == chunks.L2 {
			inUse[PoolOf(&usage.Holder)] = true
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	for stream := range d.streams.each() {
		for _, mount := range stream.currentMounts() {
			inUse[stream.pool(mount)] = true
		}
	}
	for _, move := range moves {
		if source := poolOfAttachment(move.From); !inUse[source] {
			d.unmarkPool(source)
		}
	}
}
