package directory

import (
	"maps"
	"slices"
	"strconv"
	"strings"
)

// Members are the registered servers, and which of them mount each shared pool. They never
// change: whoever has them asks again.
type Members struct {
	IDs    map[string]bool
	Mounts map[string][]string // by backend, sorted
	Stored int                 // how many of them have reported anything of L2, in whatever pool
	// Unverified holds the IDs of the members that have not registered since a restore.
	Unverified map[string]bool
	// Drained lists the servers whose drain has succeeded. Routers should forget their chunks.
	Drained map[string]bool

	number uint64 // Directory.joined at the time of the capture
}

// Members returns who is there now: the same pointer as before if that has not changed.
func (d *Directory) Members() *Members {
	if m := d.members.Load(); m != nil && m.number == d.joined.Load() {
		return m
	}
	d.mu.RLock()
	m := &Members{IDs: map[string]bool{}, Mounts: map[string][]string{}, number: d.joined.Load()}
	m.Unverified = map[string]bool{}
	m.Drained = map[string]bool{}
	servers, streams := d.servers.capture(), d.streams.capture()
	d.mu.RUnlock()
	for s := range servers.each() {
		m.IDs[s.ID] = true
		if s.Unverified() {
			m.Unverified[s.ID] = true
		}
	}
	for id, mark := range d.copyings() {
		if mark.Drain && mark.Ended && !mark.Failed {
			m.Drained[id] = true
		}
	}
	for c := range streams.each() {
		if !m.IDs[c.Instance] {
			continue
		}
		if len(c.Mounts) > 0 {
			m.Stored++
		}
		for _, at := range c.pools() {
			if at.Shared {
				m.Mounts[at.Backend] = append(m.Mounts[at.Backend], c.Instance)
			}
		}
	}
	for all := range maps.Values(m.Mounts) {
		slices.Sort(all)
	}
	d.members.Store(m)
	return m
}

// Notes are what the replica that took a registration knows of the server. They are in its metadata,
// because the log has no other place for them.
type Notes struct {
	From   string // the address that the request came from, or what loopback.Here was there
	Before string // the address that the id was registered with until then
}

const (
	noted        = "kvctrl."
	notedFrom    = noted + "registered_from"
	notedBefore  = noted + "address_before"
	notedCopying = noted + "copying"
)

// Note adds notes, and removes what only looks like some.
func (r *Registration) Note(n Notes) {
	r.Metadata = r.Told()
	r.Metadata[notedFrom] = n.From
	if n.Before != "" {
		r.Metadata[notedBefore] = n.Before
	}
}

// Notes returns the notes; they are empty if the replica was older.
func (r *Registration) Notes() Notes { return Notes{r.Metadata[notedFrom], r.Metadata[notedBefore]} }

// Told returns the metadata without the notes.
func (r *Registration) Told() map[string]string {
	told := map[string]string{}
	maps.Copy(told, r.Metadata)
	maps.DeleteFunc(told, func(name, _ string) bool { return strings.HasPrefix(name, noted) })
	return told
}

// Address returns where the server's HTTP port is.
func (r *Registration) Address() string {
	host := strings.Trim(r.IP, "[]")
	if strings.Contains(host, ":") {
		host = "[" + host + "]"
	}
	return host + ":" + strconv.FormatInt(r.HTTPPort, 10)
}

// At returns the registered servers with an address; with port 0, all of a host.
func (d *Directory) At(ip string, port int64) (all []Server) {
	for s := range listed(d, &d.servers).each() {
		if s.IP == ip && (port == 0 || s.HTTPPort == port) {
			all = append(all, *s)
		}
	}
	return all
}

// Remembers reports whether a server is registered, or was heard of within the last hour, or day if it
// has deregistered.
func (d *Directory) Remembers(id string) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.servers.has(id) || d.streams.has(id)
}
