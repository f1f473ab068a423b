package directory

import (
	"maps"

	"github.com/kvctrl/kvctrl/registry"
)

// SetUnresponsive replaces the set of registration IDs of the suspect servers whose HTTP port does not respond either.
// The set is local to this replica.
//
// Ownership: the map must not be modified afterwards.
func (d *Directory) SetUnresponsive(registrationIDs map[uint64]bool) {
	previous := d.unresponsive.Swap(&registrationIDs)
	if previous == nil && len(registrationIDs) > 0 || previous != nil && !maps.Equal(*previous, registrationIDs) {
		d.marksVersion.Add(1)
	}
}

// seemsDead reports whether a registration misses heartbeats and does not respond. Missed heartbeats alone prove
// little: the server may have a long heartbeat interval, or send them to a replica that is down.
func (d *Directory) seemsDead(registrationID uint64) bool {
	unresponsive := d.unresponsive.Load()
	return unresponsive != nil && (*unresponsive)[registrationID] && d.missedHeartbeats(registrationID)
}

// WithdrawnFromP2P reports whether other servers should stop using a server as a P2P peer. Each of their lookups waits
// for all peers, so a peer must be gone from their lists before it stops.
//
// A server is withdrawn if it seems dead, or if its drain has finished, with or without success. During the
// drain it stays a peer, because the targets load from it. For the same reason, a move from a drained server offers
// it again until the move has finished.
func (d *Directory) WithdrawnFromP2P(id string) bool {
	server, registered := d.Server(id)
	if !registered || d.seemsDead(server.Lease) {
		return true
	}
	if mark := d.CopyMark(id); !mark.Drain || !mark.Ended {
		return false
	}
	for _, job := range d.ActiveJobs() {
		if job.Kind == registry.CommandMove && job.Server.ID == id && job.Running() {
			return false
		}
	}
	return true
}
