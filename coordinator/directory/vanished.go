package directory

import "github.com/kvctrl/kvctrl/coordinator/vanished"

// This file stores the records of vanished servers, which need format level 6. Package coordinator/vanished
// explains them.

// maxVanished is the maximum number of records. The oldest is dropped first. All replicas must use the same value.
const maxVanished = MaxServers

// Vanished returns the records of the vanished servers, oldest first.
func (d *Directory) Vanished() []vanished.Server { return captureMap(d, &d.vanished).toSlice() }

// HasVanished reports whether a server is recorded as vanished.
func (d *Directory) HasVanished(id string) bool {
	_, found := lookup(d, &d.vanished, id)
	return found
}

// ChangeVanished expires servers as vanished, and removes the records of others. Only the writer may call it.
func (d *Directory) ChangeVanished(change vanished.Change) {
	timeouts := make(map[uint64]vanished.Timeout, len(change.Add))
	for _, timeout := range change.Add {
		timeouts[timeout.RegistrationID] = timeout
	}
	ended := make(map[uint64]bool, len(change.Remove))
	for _, registrationID := range change.Remove {
		ended[registrationID] = true
	}

	var expiring []uint64
	d.mu.Lock()
	for server := range d.servers.each() {
		if timeout, found := timeouts[server.RegistrationID]; found {
			d.vanished.set(server.ID, vanished.Server{ID: server.ID, Address: server.Address(),
				RegistrationID: server.RegistrationID, RegisteredAt: server.At, LastSeen: timeout.LastSeen})
			expiring = append(expiring, server.RegistrationID)
		}
	}
	for record := range d.vanished.each() {
		if ended[record.RegistrationID] || d.vanished.len() > maxVanished {
			d.vanished.remove(record.ID)
		}
	}
	d.mu.Unlock()
	d.Expire(expiring, nil, change.At)
}
