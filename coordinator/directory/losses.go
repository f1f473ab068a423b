package directory

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// maxLosses is how many pools can be known to be incomplete. It is part of the state's rules.
const maxLosses = 2 * MaxStreams

// Pool is where one server, or several together, keep chunks in L2.
type Pool struct {
	Instance string // "" if it is shared
	Backend  string
}

// Mount is a pool as one of its servers reports it.
type Mount struct {
	Backend string
	Shared  bool
}

// PoolOf returns the pool in which a holder in L2 keeps what it has.
func PoolOf(h *chunks.Holder) Pool {
	if h.Shared {
		return Pool{Backend: h.Backend}
	}
	return Pool{h.Instance, h.Backend}
}

// Holder returns one that stands for all that a pool has.
func (p Pool) Holder() chunks.Holder {
	return chunks.Holder{Instance: p.Instance, Tier: chunks.L2, Backend: p.Backend, Shared: p.Instance == ""}
}

func (c *Cursor) pool(m Mount) Pool {
	return PoolOf(&chunks.Holder{Instance: c.Instance, Backend: m.Backend, Shared: m.Shared})
}

// Loss says that events about a pool may be lost, so that chunks in it may be unknown, or known
// and gone. What is lost of L1 is in its server's cursor: it ends with the process.
type Loss struct {
	Pool
	Since registry.Micros // the first loss, by the clock of the server that had it; 0 if unknown
	Last  uint64          // the number of the newest loss (Healing.Losses)
	// Batches and Events are what its servers lost, about this pool or others.
	Batches, Events int64
	// Certain: events are lost. Else one of its servers is new, or has a new process: what was
	// there before, and what the former process did last, is not reported. Or deletes were not.
	Certain    bool
	Unlistable bool // its server cannot list it
}

// lose notes that events about a pool are lost, or may be.
func (d *Directory) lose(p Pool, certain bool, at registry.Micros, batches, events int64) {
	d.healing.Losses++
	if !d.losses.has(p) {
		if d.losses.len() >= maxLosses {
			return
		}
		d.losses.set(p, Loss{Pool: p, Since: at})
	}
	l := d.losses.change(p)
	l.Last = d.healing.Losses
	d.addLost(&l.Batches, batches)
	d.addLost(&l.Events, events)
	l.Certain = l.Certain || certain
}

// mount notes that a server has a pool. If it has lost events before, they may have been about
// this one.
func (d *Directory) mount(c *Cursor, b *Batch) {
	m := Mount{b.Backend, b.Shared}
	if b.Tier != chunks.L2 || m.Backend == "" || slices.Contains(c.Mounts, m) || !d.newMountFits(c, m.Backend) {
		return
	}
	c.Mounts = append(slices.Clone(c.Mounts), m)
	d.joined.Add(1)
	if c.Gap {
		d.lose(c.pool(m), true, c.GapSince, c.Missing, c.Dropped)
	} else {
		d.lose(c.pool(m), false, b.Sent, 0, 0)
	}
}

// restarted notes that a server has a new process, which may also be able to list.
func (d *Directory) restarted(c *Cursor, at registry.Micros) {
	for _, m := range c.Mounts {
		p := c.pool(m)
		if d.lose(p, false, at, 0, 0); d.losses.has(p) {
			d.losses.change(p).Unlistable = false
		}
	}
}

// abandon forgets the losses in pools that go with their server.
func (d *Directory) abandon(c *Cursor) {
	for _, m := range c.Mounts {
		if !m.Shared {
			d.losses.remove(c.pool(m))
		}
	}
}

// Lost removes copies that their holder in L2 does not seem to have. If its pool can be listed, that
// shows whether this was right.
func (d *Directory) Lost(h chunks.Holder, families []chunks.Family, runs []chunks.Run) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.Chunks().Delete(h, families, runs)
	p := PoolOf(&h)
	if !d.losses.has(p) && d.losses.len() < maxLosses { // the same once more changes nothing
		d.lose(p, false, 0, 0, 0)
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
		if !c.Gap {
			c.Gap, c.GapSince = true, c.Sent
		}
		for _, m := range c.Mounts {
			d.lose(c.pool(m), true, c.Sent, 0, 0)
		}
	}
}

// peers is the backend of LMCache's adapters for other servers' L1. They hold nothing themselves.
const peers = "p2p"

// Losses returns the pools that may be incomplete, by instance and backend.
func (d *Directory) Losses() []Loss {
	all := slices.DeleteFunc(listed(d, &d.losses).all(), func(l Loss) bool { return l.Backend == peers })
	slices.SortFunc(all, func(a, b Loss) int {
		return cmp.Or(strings.Compare(a.Instance, b.Instance), strings.Compare(a.Backend, b.Backend))
	})
	return all
}

// Loss returns what may be lost of a pool.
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
func (d *Directory) Mounts(id string, p Pool) (s Server, has bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	server, registered := d.servers.get(id)
	if c, speaks := d.streams.get(id); !registered || server.Unverified() || !speaks || !c.mounts(p) {
		return s, false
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
		slices.Contains(c.pools(), Mount{p.Backend, p.Instance == ""})
}
