package directory

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// This file records which L2 pools have an incomplete index. A gap in L1 is recorded in its server's
// Cursor instead, because L1 ends with the server's process.

// maxLosses is the maximum number of pools that can be marked as incomplete. All replicas must use the
// same value.
const maxLosses = 2 * MaxStreams

// p2pBackend is the backend of LMCache's adapters for the L1 of other servers. It stores nothing itself.
const p2pBackend = "p2p"

// Pool is an L2 storage that belongs to one server or is shared by several.
type Pool struct {
	Instance string // "" for a shared pool
	Backend  string
}

// Mount is a pool as one of its servers reports it.
type Mount struct {
	Backend string
	Shared  bool
}

// PoolOf returns the pool of an L2 holder.
func PoolOf(h *chunks.Holder) Pool {
	if h.Shared {
		return Pool{Backend: h.Backend}
	}
	return Pool{Instance: h.Instance, Backend: h.Backend}
}

// Holder returns a holder that stands for the whole pool.
func (p Pool) Holder() chunks.Holder {
	return chunks.Holder{Instance: p.Instance, Tier: chunks.L2, Backend: p.Backend, Shared: p.Instance == ""}
}

func (c *Cursor) pool(m Mount) Pool {
	return PoolOf(&chunks.Holder{Instance: c.Instance, Backend: m.Backend, Shared: m.Shared})
}

// Loss marks the index of a pool as incomplete: it may lack chunks, or list chunks that are gone.
type Loss struct {
	Pool
	// Since is the time of the first loss by the clock of the affected server, or 0 if unknown.
	Since registry.Micros
	// Last is the value of Healing.Losses after the newest loss.
	Last uint64
	// Batches and Events count what the pool's servers have lost, about this pool or any other holder.
	Batches, Events int64
	// Certain is true if events were lost. Otherwise a server has started without reporting the pool's
	// existing contents, or has not reported deletes.
	Certain bool
	// Unlistable is true if the pool's servers cannot list its keys.
	Unlistable bool
}

// markPoolIncomplete records that events about a pool are lost, or may be lost if certain is false.
func (d *Directory) markPoolIncomplete(p Pool, certain bool, at registry.Micros, batches, events int64) {
	d.healing.Losses++
	if !d.losses.has(p) {
		if d.losses.len() >= maxLosses {
			return
		}
		d.losses.set(p, Loss{Pool: p, Since: at})
	}
	loss := d.losses.change(p)
	loss.Last = d.healing.Losses
	d.addLost(&loss.Batches, batches)
	d.addLost(&loss.Events, events)
	loss.Certain = loss.Certain || certain
}

// recordMount records the pool of a batch if the server has not named it before. Events that the server
// lost earlier may have been about this pool, even if the server's L1 has been repaired since.
func (d *Directory) recordMount(c *Cursor, b *Batch) {
	m := Mount{Backend: b.Backend, Shared: b.Shared}
	if b.Tier != chunks.L2 || m.Backend == "" || slices.Contains(c.Mounts, m) || !d.newMountFits(c, m.Backend) {
		return
	}
	c.Mounts = append(slices.Clone(c.Mounts), m)
	d.joined.Add(1)
	if c.Gap || len(c.Holes) > 0 || c.Dropped > 0 {
		d.markPoolIncomplete(c.pool(m), true, c.GapSince, c.Missing, c.Dropped)
	} else {
		d.markPoolIncomplete(c.pool(m), false, b.Sent, 0, 0)
	}
}

// markPoolsAfterRestart marks the pools of a server that has a new process. The previous process may not
// have reported its last changes, and the new one may be able to list a pool that the previous could not.
func (d *Directory) markPoolsAfterRestart(c *Cursor, at registry.Micros) {
	for _, m := range c.Mounts {
		p := c.pool(m)
		d.markPoolIncomplete(p, false, at, 0, 0)
		if d.losses.has(p) {
			d.losses.change(p).Unlistable = false
		}
	}
}

// removePrivateLosses removes the marks of the pools that belong only to this server.
func (d *Directory) removePrivateLosses(c *Cursor) {
	for _, m := range c.Mounts {
		if !m.Shared {
			d.losses.remove(c.pool(m))
		}
	}
}

// Lost removes placements that an L2 holder does not seem to have, and marks the pool as incomplete so
// that a listing verifies the removal. Lost is idempotent.
func (d *Directory) Lost(h chunks.Holder, families []chunks.Family, runs []chunks.Run) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.Chunks().Delete(h, families, runs)
	p := PoolOf(&h)
	if !d.losses.has(p) && d.losses.len() < maxLosses {
		d.markPoolIncomplete(p, false, 0, 0, 0)
	}
}

// Doubt marks the state as restored from a backup. Every server becomes unverified and gets an event
// gap, every L2 pool needs a repair, and the next repair may have any number.
func (d *Directory) Doubt() {
	level := registry.NewestLevel
	if d.Level != nil {
		level = d.Level()
	}
	d.DoubtAtLevel(level)
}

// DoubtAtLevel is Doubt with the effect that it has at the given format level.
func (d *Directory) DoubtAtLevel(level int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.markRestored(level)
	d.healing.Listing = Listing{}
	d.abandonJobs()
	for _, instance := range slices.Sorted(maps.Keys(d.streams.places)) {
		c := d.streams.change(instance)
		c.markGap(c.Sent)
		for _, m := range c.Mounts {
			d.markPoolIncomplete(c.pool(m), true, c.Sent, 0, 0)
		}
	}
}

// Losses returns the pools that may be incomplete, sorted by instance and backend.
func (d *Directory) Losses() []Loss {
	all := slices.DeleteFunc(listed(d, &d.losses).all(), func(l Loss) bool { return l.Backend == p2pBackend })
	slices.SortFunc(all, func(a, b Loss) int {
		return cmp.Or(strings.Compare(a.Instance, b.Instance), strings.Compare(a.Backend, b.Backend))
	})
	return all
}

// Loss returns the mark of an incomplete pool, or false if the pool is complete.
func (d *Directory) Loss(p Pool) (Loss, bool) { return find(d, &d.losses, p) }

// Mounting returns the servers that can be sent requests for a pool, sorted by ID. See Mounts.
func (d *Directory) Mounting(p Pool) (all []Server) {
	ids := []string{p.Instance}
	if p.Instance == "" {
		ids = d.Members().Mounts[p.Backend]
	}
	for _, id := range ids {
		if s, has := d.Mounts(id, p); has {
			all = append(all, s)
		}
	}
	return all
}

// Mounts returns a server if it is registered, is not unverified, and mounts the pool.
func (d *Directory) Mounts(id string, p Pool) (Server, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	server, registered := d.servers.get(id)
	stream, reports := d.streams.get(id)
	if !registered || server.Unverified() || !reports || !stream.mounts(p) {
		return Server{}, false
	}
	return *server, true
}

// Away returns how many servers have mounted a pool recently, but are now unregistered or unverified.
func (d *Directory) Away(p Pool) (n int) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	for c := range d.streams.each() {
		server, registered := d.servers.get(c.Instance)
		if c.mounts(p) && (!registered || server.Unverified()) {
			n++
		}
	}
	return n
}

func (c *Cursor) mounts(p Pool) bool {
	return (p.Instance == "" || p.Instance == c.Instance) &&
		slices.Contains(c.pools(), Mount{Backend: p.Backend, Shared: p.Instance == ""})
}
