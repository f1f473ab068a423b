package directory

import "github.com/kvctrl/kvctrl/registry"

// WithdrawnFromP2P reports whether other servers should stop using a server as a P2P peer. Each of their lookups waits
// for all peers, so a peer must be gone from their lists before it stops.
//
// A server is withdrawn if it misses heartbeats, or if its drain has finished, with or without success. During the
// drain it stays a peer, because the targets load from it. For the same reason, a move from a drained server offers
// it again until the move has finished.
func (d *Directory) WithdrawnFromP2P(id string) bool {
	server, registered := d.Server(id)
	if !registered || d.missedHeartbeats(server.Lease) {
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
