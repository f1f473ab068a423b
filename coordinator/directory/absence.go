package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// Speaker is a server that reports events, at one place of its stream.
type Speaker struct {
	Instance    string
	Incarnation int64
	Next        Place
}

func (c *Cursor) speaker() Speaker { return Speaker{c.Instance, c.Incarnation, c.Next} }

// Speakers returns the servers that are not silent, registered or not. One that has not
// moved between two calls has reported nothing.
func (d *Directory) Speakers() (all []Speaker) {
	for c := range listed(d, &d.streams).each() {
		if !c.Silent && c.Incarnation >= 0 {
			all = append(all, c.speaker())
		}
	}
	return all
}

// Known reports whether a server is registered, or reports events without being so.
func (d *Directory) Known(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.servers.has(id) || d.speaks(id)
}

// Unheard reports whether a server has registered and reported nothing since. What is known of its L1 may be that of
// the process before.
func (d *Directory) Unheard(id string) bool {
	c, ok := find(d, &d.streams, id)
	return ok && c.Renewed
}

func (d *Directory) speaks(id string) bool {
	c, ok := d.streams.get(id)
	return ok && !c.Silent
}

// welcome ends the absence of a server that registers.
func (d *Directory) welcome(id string) {
	if c, ok := d.streams.get(id); !ok {
		return
	} else if c.Incarnation < 0 {
		d.streams.remove(id)
		return
	}
	c := d.streams.change(id)
	if c.Silent {
		d.Chunks().Show(id)
	}
	if c.Left { // The deregistration removed the server's L1 from the index.
		c.markGap(c.Since)
	}
	c.Left, c.Silent, c.Since, c.Renewed = false, false, 0, true
}

// away hides what a silent server holds in L1, or forgets it if the server has deregistered. Such a one gets a
// stream also if it never reported anything: its first report may still be on the way.
func (d *Directory) away(id string, left bool, at registry.Micros) {
	if !d.streams.has(id) {
		if !left || !d.makeRoomForStream() {
			return
		}
		d.streams.set(id, newCursor(id, -1))
	}
	c := d.streams.change(id)
	c.Silent, c.Since, c.Capacities, c.Revision = true, at, nil, -1
	if left {
		c.Left, c.Renewed = true, false
		d.Chunks().Drop(id)
	} else {
		d.Chunks().Hide(id)
	}
}

// Forgotten reports whether someone has been away for so long that Expire would forget it.
func (d *Directory) Forgotten(at registry.Micros) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return len(d.forgotten(at)) > 0
}

func (d *Directory) forgotten(at registry.Micros) (ids []string) {
	for c := range d.streams.each() {
		keep := silentFor
		if c.Left {
			keep = leftFor
		}
		if c.Silent && at-c.Since >= keep {
			ids = append(ids, c.Instance)
		}
	}
	return ids
}

// drop forgets a server's stream, and what it holds in L1.
func (d *Directory) drop(id string) {
	if c, ok := d.streams.get(id); ok {
		d.removePrivateLosses(c)
	}
	d.streams.remove(id)
	d.joined.Add(1)
	d.Chunks().Drop(id)
}

// Forget removes a server that is gone together with its machine: its registration, and what it
// held in L1 and in L2 of its own. If it has registered since, it stays.
func (d *Directory) Forget(id string, at registry.Micros) {
	if s, ok := d.Server(id); ok && s.At > at {
		return
	}
	d.Deregister(id, 0, at)
	d.mu.Lock()
	if c, ok := d.streams.get(id); ok {
		d.removePrivateLosses(c)
		mine := func(m Mount) bool { return !m.Shared }
		d.streams.change(id).Mounts = slices.DeleteFunc(slices.Clone(c.Mounts), mine)
	}
	d.mu.Unlock()
	d.Chunks().Forget(id)
}

// SetQuiet tells which servers have missed heartbeats, by lease, as the leader has heard it. They are no
// part of the state: they may expire soon, or speak again.
func (d *Directory) SetQuiet(leases map[uint64]bool) { d.quiet.Store(&leases) }

// Quiet reports whether a server may be gone or is to leave, so that others come first in answers.
func (d *Directory) Quiet(id string) bool {
	if d.Draining(id) {
		return true
	}
	leases := d.quiet.Load()
	if leases == nil || len(*leases) == 0 {
		return false
	}
	s, registered := d.Server(id)
	return registered && (*leases)[s.Lease]
}
