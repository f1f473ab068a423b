package directory

// verification says whether a registration was made with this cluster or restored from a backup.
type verification uint8

const (
	// verified means that the server registered with this cluster.
	verified verification = iota
	// restoredLocal means that the registration was restored. Only this replica's memory holds the mark.
	restoredLocal
)

// Unverified reports whether the registration came from a restored backup. The server may have moved
// since, or belong to the cluster that the backup was taken from, so no request may be sent to its
// address. The mark ends when the server registers with this cluster.
func (s *Server) Unverified() bool { return s.verification != verified }

// Unverified reports whether a server's registration came from a restored backup, and the server has
// not registered with this cluster since. It returns false for a server that is not registered.
func (d *Directory) Unverified(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	s, registered := d.servers.get(id)
	return registered && s.Unverified()
}

// markRestored marks every registration as unverified. The caller holds d.mu.
func (d *Directory) markRestored() {
	for _, s := range d.servers.all() {
		s.verification = restoredLocal
		d.servers.set(s.ID, s)
	}
}
