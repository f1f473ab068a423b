package directory

import (
	"maps"

	"github.com/kvctrl/kvctrl/registry"
)

// This file tracks whether a server is present or absent. A server is absent after it has expired or deregistered. An
// expired server may only be partitioned, so its L1 placements are hidden until it returns. A deregistered server is
// shutting down, so its L1 placements are removed. In both cases the stream is kept for a retention period.

const (
	// expiredRetention is how long the stream and the hidden L1 placements of an expired server are kept.
	expiredRetention registry.Micros = 3600e6
	// deregisteredRetention is how long the stream of a deregistered server is kept to reject its delayed batches.
	deregisteredRetention registry.Micros = 24 * 3600e6
)

// Reporter is a server process that reports cache events, with the position that its stream has reached. The leader
// compares Reporters over time to expire unregistered servers, which send no heartbeats.
type Reporter struct {
	Instance    string         // server ID
	Incarnation int64          // the process that owns the stream
	Next        StreamPosition // position of the next expected batch
}

// reporter returns the stream's process and position.
func (c *Cursor) reporter() Reporter {
	return Reporter{Instance: c.Instance, Incarnation: c.Incarnation, Next: c.Next}
}

// ActiveReporters returns the servers that have reported events and are not absent, whether registered or not. If two
// calls return an equal Reporter, that server has reported nothing in between.
func (d *Directory) ActiveReporters() []Reporter {
	var reporters []Reporter
	for stream := range captureMap(d, &d.streams).each() {
		if !stream.Absent && stream.hasReported() {
			reporters = append(reporters, stream.reporter())
		}
	}
	return reporters
}

// IsActive reports whether a server is registered, or reports events without being registered.
func (d *Directory) IsActive(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.servers.has(id) || d.hasActiveStream(id)
}

// IsRunning is like IsActive, but false for a server that has deregistered and has only flushed its last events since.
func (d *Directory) IsRunning(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	stream, found := d.streams.get(id)
	return d.servers.has(id) || found && !stream.Absent && !stream.Deregistered
}

// IsTracked reports whether the directory has a registration or a stream of a server. Unlike IsActive, IsTracked stays
// true for an hour after the server has expired, and for a day after the server has deregistered.
func (d *Directory) IsTracked(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.servers.has(id) || d.streams.has(id)
}

// AwaitsReport reports whether a server that has reported before has registered again, and no batch is known to have
// been sent since. The server's L1 placements may then belong to its previous process.
func (d *Directory) AwaitsReport(id string) bool {
	stream, found := lookup(d, &d.streams, id)
	return found && stream.Renewed
}

// hasActiveStream reports whether a server has a stream and is not absent. The caller holds d.mu.
func (d *Directory) hasActiveStream(id string) bool {
	stream, found := d.streams.get(id)
	return found && !stream.Absent
}

// markPresent updates the stream of a server that has just registered: hidden L1 placements become visible again, and
// the stream awaits the server's next report. The caller holds d.mu.
func (d *Directory) markPresent(id string) {
	current, found := d.streams.get(id)
	if !found {
		return
	}
	if !current.hasReported() { // The stream only served to reject a delayed first batch.
		d.streams.remove(id)
		return
	}
	stream := d.streams.edit(id)
	if stream.Absent {
		d.Chunks().Show(id)
	}
	if stream.Deregistered { // The deregistration removed the server's L1 placements.
		stream.markGap(stream.Since)
		d.markVolatileLost(stream)
	}
	stream.Deregistered = false
	stream.Absent = false
	stream.Since = 0
	stream.Renewed = true
}

// markExpired marks the stream of a server that has timed out as absent, and hides the server's L1 placements. The
// caller holds d.mu.
func (d *Directory) markExpired(id string, at registry.Micros) {
	if !d.streams.has(id) {
		return
	}
	d.streams.edit(id).markAbsent(at)
	d.Chunks().Hide(id)
}

// markDeregistered marks the stream of a server that has deregistered as absent, and removes the server's L1
// placements. A server that has never reported gets a stream too, because its first batch may still be in flight. The
// caller holds d.mu.
func (d *Directory) markDeregistered(id string, at registry.Micros) {
	if !d.streams.has(id) {
		if !d.makeRoomForStream() {
			return
		}
		d.streams.set(id, newCursor(id, noIncarnation))
	}
	stream := d.streams.edit(id)
	stream.markAbsent(at)
	stream.Deregistered = true
	stream.Renewed = false
	d.dropProcessPlacements(id)
}

// markAbsent records that the server expired or deregistered at the time at, and clears its declared capacities.
func (c *Cursor) markAbsent(at registry.Micros) {
	c.Absent = true
	c.Since = at
	c.Capacities = nil
	c.Revision = noRevision
}

// HasExpiredStreams reports whether the retention period of any absent server has ended by the time at, so that Expire
// would remove its stream.
func (d *Directory) HasExpiredStreams(at registry.Micros) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return len(d.expiredStreams(at)) > 0
}

// expiredStreams returns the IDs of the absent servers whose retention period has ended by the time at. The caller
// holds d.mu.
func (d *Directory) expiredStreams(at registry.Micros) (ids []string) {
	for stream := range d.streams.each() {
		retention := expiredRetention
		if stream.Deregistered {
			retention = deregisteredRetention
		}
		if stream.Absent && at-stream.Since >= retention {
			ids = append(ids, stream.Instance)
		}
	}
	return ids
}

// removeStream removes a server's stream, its L1 placements, and the incomplete marks of its private L2 pools. The
// caller holds d.mu.
func (d *Directory) removeStream(id string) {
	if stream, found := d.streams.get(id); found {
		d.unmarkPrivatePools(stream)
	}
	d.dropProcessPlacements(id)
	d.streams.remove(id)
	delete(d.lastAddresses, id)
	d.membersVersion.Add(1)
}

// SetSuspects replaces the set of registration IDs whose servers have missed heartbeats, according to the leader. The
// set is local to this replica and not part of the replicated state.
//
// Ownership: the map must not be modified afterwards.
func (d *Directory) SetSuspects(registrationIDs map[uint64]bool) {
	var previous map[uint64]bool
	if stored := d.suspects.Swap(&registrationIDs); stored != nil {
		previous = *stored
	}
	if !maps.Equal(previous, registrationIDs) {
		d.marksVersion.Add(1)
	}
}

// SuspectOrDraining reports whether a server has missed heartbeats, is being drained or has been drained. Lookups list
// such servers last.
func (d *Directory) SuspectOrDraining(id string) bool {
	if d.Draining(id) {
		return true
	}
	suspects := d.suspects.Load()
	if suspects == nil || len(*suspects) == 0 {
		return false
	}
	server, registered := d.Server(id)
	return registered && (*suspects)[server.RegistrationID]
}
