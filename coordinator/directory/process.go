package directory

// ProcessState says what has become of a server process since a job began.
type ProcessState uint8

const (
	// ProcessRunning means that the process still has its registration.
	ProcessRunning ProcessState = iota
	// ProcessUnknown means that the registration has expired, or that the server has registered again
	// and has not reported since. The process may still be running.
	ProcessUnknown
	// ProcessReregistered means that the same process has a new registration.
	ProcessReregistered
	// ProcessEnded means that the server has deregistered or restarted, or has been forgotten.
	ProcessEnded
)

// Process returns the current process of a registered server.
func (d *Directory) Process(id string) (p ServerProcess, registered bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	s, registered := d.servers.get(id)
	if !registered {
		return p, false
	}
	p = ServerProcess{ID: id, RegistrationID: s.Lease, Incarnation: -1}
	if c, reports := d.streams.get(id); reports && !d.awaitsReport(c) {
		p.Incarnation = c.Incarnation
	}
	return p, true
}

// ProcessState returns what has become of a process, and the server's current registration ID.
func (d *Directory) ProcessState(p ServerProcess) (state ProcessState, registrationID uint64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	s, registered := d.servers.get(p.ID)
	if registered {
		registrationID = s.Lease
	}
	c, reports := d.streams.get(p.ID)
	switch {
	case registered && registrationID == p.RegistrationID:
		return ProcessRunning, registrationID
	case !reports || c.Left || c.Incarnation != p.Incarnation:
		return ProcessEnded, registrationID
	case !registered || d.awaitsReport(c):
		return ProcessUnknown, registrationID
	}
	return ProcessReregistered, registrationID
}
