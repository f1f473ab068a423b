package directory

import (
	"fmt"
	"maps"

	"github.com/kvctrl/kvctrl/registry"
)

// A backup lists servers that may have moved since, or that still belong to the cluster that the
// backup was taken from. A restored registration is therefore unverified until its server registers
// with this cluster. The server does so because its next heartbeat gets 404.

// restoreMark says whether a fact was restored from a backup, and where that knowledge is kept.
type restoreMark uint8

const (
	notRestored restoreMark = iota
	// restoredReplicated is part of the replicated state. It needs format level 4.
	restoredReplicated
	// restoredLocal is the mark below format level 4. Snapshots and the digest do not contain it, so
	// the leader makes it durable by expiring the registration; see RestoredBelowLevel4.
	restoredLocal
)

// Restored is the replicated part of what a restore has left unconfirmed.
type Restored struct {
	// AwaitingContact is true if no server has registered since the restore.
	AwaitingContact bool
	// Unverified holds the registration IDs of the unverified servers, in order of registration.
	Unverified []uint64
}

// Unverified reports whether the registration came from a restored backup. No request may be sent to
// its address. The mark ends when the server registers with this cluster.
//
// Below format level 4 the mark is not replicated, so code that applies an entry must not depend on it.
func (s *Server) Unverified() bool { return s.restored != notRestored }

// Copying returns the server's drain or warm-up. An unverified server has none, whatever the backup said.
func (s *Server) Copying() Copying {
	if s.Unverified() {
		return Copying{}
	}
	return s.Registration.Copying()
}

// Unverified reports whether a server's registration came from a restored backup, and the server has
// not registered with this cluster since. It returns false for a server that is not registered.
func (d *Directory) Unverified(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	s, registered := d.servers.get(id)
	return registered && s.Unverified()
}

// AwaitingContact reports whether the state came from a backup with MP servers, and no server has
// registered since. Such a cluster may be a trial copy that runs beside the real one.
func (d *Directory) AwaitingContact() bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.awaitingContact != notRestored
}

// RestoredBelowLevel4 returns the registration IDs of the unverified servers whose mark is not
// replicated. The leader must expire them, or a replica that starts from a snapshot would trust them.
func (d *Directory) RestoredBelowLevel4() []uint64 {
	var registrationIDs []uint64
	for s := range listed(d, &d.servers).each() {
		if s.restored == restoredLocal {
			registrationIDs = append(registrationIDs, s.Lease)
		}
	}
	return registrationIDs
}

// markRestored marks every registration as unverified. From format level 4 on, it also removes the
// drain and warm-up notes. The caller holds d.mu.
func (d *Directory) markRestored(level int) {
	mark := restoredLocal
	if level >= registry.Level4 {
		mark = restoredReplicated
	}
	for _, s := range d.servers.all() {
		s.restored = mark
		if _, hasNote := s.Metadata[notedCopying]; hasNote && mark == restoredReplicated {
			s.Metadata = maps.Clone(s.Metadata)
			delete(s.Metadata, notedCopying)
		}
		d.servers.set(s.ID, s)
		d.awaitingContact = mark
	}
	d.dropped = nil
	d.joined.Add(1)
	d.noted.Add(1)
}

// replicatedMarks returns the marks that belong into a snapshot.
func (s *state) replicatedMarks() Restored {
	marks := Restored{AwaitingContact: s.awaitingContact == restoredReplicated}
	for server := range s.servers.each() {
		if server.restored == restoredReplicated {
			marks.Unverified = append(marks.Unverified, server.Lease)
		}
	}
	return marks
}

// loadMarks applies the marks of a snapshot to the servers that have been loaded from it.
func (s *state) loadMarks(marks Restored) error {
	if marks.AwaitingContact {
		s.awaitingContact = restoredReplicated
	}
	remaining := marks.Unverified
	for _, server := range s.servers.all() {
		if len(remaining) > 0 && remaining[0] == server.Lease {
			s.servers.change(server.ID).restored = restoredReplicated
			remaining = remaining[1:]
		}
	}
	if len(remaining) > 0 {
		return fmt.Errorf("unverified registration %d is unknown or out of order", remaining[0])
	}
	return nil
}
