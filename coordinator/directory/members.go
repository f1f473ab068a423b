package directory

import (
	"maps"
	"slices"
)

// This file has the queries about the registered servers.

// Server returns the registered server with an ID, or false if the server is not registered.
func (d *Directory) Server(id string) (Server, bool) { return lookup(d, &d.servers, id) }

// ServersAt returns the registered servers with an IP address and HTTP port. Port 0 matches any port.
func (d *Directory) ServersAt(ip string, port int64) []Server {
	var found []Server
	for server := range captureMap(d, &d.servers).each() {
		if server.IP == ip && (port == 0 || server.HTTPPort == port) {
			found = append(found, *server)
		}
	}
	return found
}

// State describes the fleet: its chunk size and its registered servers.
type State struct {
	ChunkSize int64    // tokens per chunk; 0 until the size is bound
	Changes   Changes  // counters of registrations and removals
	Servers   []Server // in order of first registration
}

// State returns a copy of the fleet's chunk size, counters and registered servers.
func (d *Directory) State() State {
	d.mu.RLock()
	fleet := State{ChunkSize: d.chunkSize, Changes: d.changes}
	servers := d.servers.capture()
	d.mu.RUnlock()
	fleet.Servers = servers.toSlice()
	return fleet
}

// Version is a comparable value that changes whenever a registration, a copy mark or the set of suspect servers
// changes. Callers use it to invalidate values that they have derived from the fleet.
type Version struct {
	Changes
	marksVersion uint64
}

// Version returns the current version of the fleet's registrations and copy marks.
func (d *Directory) Version() Version {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return Version{Changes: d.changes, marksVersion: d.marksVersion.Load()}
}

// Members is an immutable summary of the registered servers and of the shared L2 pools that they mount.
type Members struct {
	// IDs is the set of the IDs of all registered servers.
	IDs map[string]bool
	// Mounts maps the backend of each shared pool to the sorted IDs of the registered servers that mount the pool.
	Mounts map[string][]string
	// Stored is the number of registered servers that have reported any L2 pool, private or shared.
	Stored int
	// Unverified is the set of the IDs of the servers that have not registered since a restore.
	Unverified map[string]bool
	// Drained is the set of the IDs of the servers whose drain has succeeded. Routers should drop their chunks.
	Drained map[string]bool

	version uint64 // Directory.membersVersion when the summary was built
}

// Members returns a summary of the registered servers. It returns the same pointer until the summary changes.
func (d *Directory) Members() *Members {
	if cached := d.members.Load(); cached != nil && cached.version == d.membersVersion.Load() {
		return cached
	}
	d.mu.RLock()
	version := d.membersVersion.Load()
	servers := d.servers.capture()
	streams := d.streams.capture()
	d.mu.RUnlock()

	members := &Members{
		IDs:        map[string]bool{},
		Mounts:     map[string][]string{},
		Unverified: map[string]bool{},
		Drained:    map[string]bool{},
		version:    version,
	}
	for server := range servers.each() {
		members.IDs[server.ID] = true
		if server.Unverified() {
			members.Unverified[server.ID] = true
		}
	}
	for id, mark := range d.copyMarksByServer() {
		if mark.Drain && mark.Ended && !mark.Failed {
			members.Drained[id] = true
		}
	}
	for stream := range streams.each() {
		if !members.IDs[stream.Instance] {
			continue
		}
		if len(stream.Mounts) > 0 {
			members.Stored++
		}
		for _, mount := range stream.currentMounts() {
			if mount.Shared {
				members.Mounts[mount.Backend] = append(members.Mounts[mount.Backend], stream.Instance)
			}
		}
	}
	for ids := range maps.Values(members.Mounts) {
		slices.Sort(ids)
	}
	d.members.Store(members)
	return members
}
