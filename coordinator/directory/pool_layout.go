package directory

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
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

// inStore translates the backend of a batch about a shared pool. Servers report only the type of their adapter, such as
// "s3", while the index has one backend for each store, such as "s3#2". The caller holds d.mu.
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

// modelsServedSoFar returns the models that have placements from cache events, which seed the first layout. A scan or a
// listing may also have indexed the objects of other fleets. Scanned placements have incarnation 0. Listed ones cannot
// be told apart, so s3 pools count only if no repair has ever added a key.
func (d *Directory) modelsServedSoFar() []string {
	allFromEvents := d.RepairState().Added == 0
	models := map[string]bool{}
	d.Chunks().EachUsage(func(u topology.Usage) {
		inL1 := u.Backend == ""
		fromScan := u.Incarnation == 0
		mayBeFromListing := topology.Type(u.Backend) == "s3" // The name is fixed, because all replicas must agree.
		if allFromEvents || inL1 || (!fromScan && !mayBeFromListing) {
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
	plan := movePlan{moves: moves, byServer: map[string][]int{}, incarnations: map[string]int64{}}
	for i, move := range moves {
		plan.byServer[move.From.Server] = append(plan.byServer[move.From.Server], i)
		if stream, found := d.streams.get(move.From.Server); found {
			plan.incarnations[stream.Instance] = stream.Incarnation
		}
		d.moveMounts(move)
	}
	d.mu.Unlock()
	if len(moves) == 0 {
		return true
	}

	d.Chunks().MovePlacements(plan.destination)
	d.unmarkAbandonedPools(moves)
	return true
}

// movePlan decides where placements go after an update of the layout.
type movePlan struct {
	moves        []topology.Move
	byServer     map[string][]int // ID of the source's server, or wholePool -> indexes in moves
	incarnations map[string]int64 // server ID -> the process that owns its stream
}

// wholePool is the server ID in the source of a move that takes all placements of a shared pool.
const wholePool = ""

// destination returns the writer that receives the placements of w. It applies the moves in order, because one move can
// start where another has ended.
func (p *movePlan) destination(w topology.Writer) topology.Writer {
	indexes := slices.Concat(p.byServer[w.Server], p.byServer[wholePool])
	slices.Sort(indexes)
	for _, i := range indexes {
		move := &p.moves[i]
		if w.Backend != move.From.Backend || w.Shared != move.From.Shared {
			continue
		}
		if move.Action == topology.Relocate && w.Incarnation != p.incarnations[w.Server] {
			continue // Earlier processes wrote to the previous store.
		}
		if !move.To.Shared && w.Server != move.To.Server {
			w.Server = move.To.Server
			w.Incarnation = 0 // No process of that server has written the placements.
		}
		w.Backend = move.To.Backend
		w.Shared = move.To.Shared
	}
	return w
}

func poolOfAttachment(a topology.Attachment) Pool {
	return PoolOf(&chunks.Holder{Instance: a.Server, Backend: a.Backend, Shared: a.Shared})
}

// moveMounts replaces the source of a move with its target in the mounts of the affected servers. It marks both pools
// as incomplete, because a key that is in both stores had only one placement while they counted as one pool. The caller
// holds d.mu.
func (d *Directory) moveMounts(move topology.Move) {
	from := Mount{Backend: move.From.Backend, Shared: move.From.Shared}
	to := Mount{Backend: move.To.Backend, Shared: move.To.Shared}
	ids := []string{move.From.Server}
	switch move.Action {
	case topology.Merge:
		ids = slices.Collect(maps.Keys(d.streams.indexOf))
	case topology.Inherit:
		to = from // The previous server does not mount the target, so replaceMount only removes the source.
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
			d.repairs.Listing.end()
		}
	}
	if !source.isShared() {
		d.disks.remove(source)
	}
	if move.Action == topology.Inherit {
		d.unmarkPool(source)
	}
}

// replaceMount replaces the mount from with to, and renames the backend of the matching shared capacities. If the
// server already has the mount to, or only one of the two is shared, from is removed without a replacement.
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
