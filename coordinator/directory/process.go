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

// Process returns the identity of a registered server's current process, which a job stores to detect a restart.
func (d *Directory) Process(id string) (process ServerProcess, registered bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	server, registered := d.servers.get(id)
	if !registered {
		return process, false
	}
	process = ServerProcess{ID: id, RegistrationID: server.RegistrationID, Incarnation: noIncarnation}
	if stream, hasStream := d.streams.get(id); hasStream && !d.streamMayBeOutdated(stream) {
		process.Incarnation = stream.Incarnation
	}
	return process, true
}

// ProcessState returns whether a process is still running, has registered again or has ended. registrationID is the ID
// of the server's current registration, or 0 if the server is not registered.
func (d *Directory) ProcessState(process ServerProcess) (state ProcessState, registrationID uint64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	server, registered := d.servers.get(process.ID)
	if registered {
		registrationID = server.RegistrationID
	}
	stream, hasStream := d.streams.get(process.ID)
	switch {
	case registered && registrationID == process.RegistrationID:
		return ProcessRunning, registrationID
	case !hasStream || stream.Deregistered || stream.Incarnation != process.Incarnation:
		return ProcessEnded, registrationID
	case !registered || d.streamMayBeOutdated(stream):
		return ProcessUnknown, registrationID
	}
	return ProcessReregistered, registrationID
}
