package directory

import (
	"maps"

	"github.com/kvctrl/kvctrl/coordinator/p2p"
	"github.com/kvctrl/kvctrl/registry"
)

// P2P returns what this replica tells the P2P peers of withdrawn servers. It is not replicated.
func (d *Directory) P2P() *p2p.Local { return &d.p2p }

// HasP2P reports whether the server has registered both addresses that its P2P peers need.
func (r *Registration) HasP2P() bool { return r.P2PURL != "" && r.MQPort != 0 }

// LookupAddress returns the host:port to which the server's P2P peers send their lookups.
func (r *Registration) LookupAddress() string {
	return (&Registration{IP: r.IP, HTTPPort: r.MQPort}).Address()
}

// P2PTransportsDiffer reports whether this replica knows that two servers cannot read from each other, because one uses
// ZeroMQ and the other gRPC.
func (d *Directory) P2PTransportsDiffer(a, b string) bool {
	return d.attached.Ports(a).Transport.Conflicts(d.attached.Ports(b).Transport)
}

// SetUnresponsive replaces the set of registration IDs of the servers that their P2P peers cannot reach, because they
// seem dead, are shutting down or have just restarted. The set is local to this replica.
//
// Ownership: the map must not be modified afterwards.
func (d *Directory) SetUnresponsive(registrationIDs map[uint64]bool) {
	var previous map[uint64]bool
	if stored := d.unresponsive.Swap(&registrationIDs); stored != nil {
		previous = *stored
	}
	if !maps.Equal(previous, registrationIDs) {
		d.marksVersion.Add(1)
	}
}

// isUnresponsive reports whether a registration is in the set of SetUnresponsive.
func (d *Directory) isUnresponsive(registrationID uint64) bool {
	unresponsive := d.unresponsive.Load()
	return unresponsive != nil && (*unresponsive)[registrationID]
}

// WithdrawnFromP2P reports whether other servers should stop using a server as a P2P peer. Each of their lookups waits
// for all peers, so a peer must be gone from their lists before it stops.
//
// A server is withdrawn if it is unresponsive, or if its drain has finished, with or without success. During the
// drain it stays a peer, because the targets load from it. For the same reason, a move from a drained server offers
// it again until the move has finished.
func (d *Directory) WithdrawnFromP2P(id string) bool {
	server, registered := d.Server(id)
	if !registered || d.isUnresponsive(server.RegistrationID) {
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
