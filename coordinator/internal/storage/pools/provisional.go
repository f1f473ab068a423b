package pools

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/diskscan"
)

// This file tracks which servers of a shared pool are known to use one store. The others are provisional for as long as
// a sidecar or the leader keeps looking, and eviction does not add their usage to the pool's meanwhile.

// IsSettled reports whether a pool needs no further listing or scan to show who uses its store.
func IsSettled(d *directory.Directory, pool directory.Pool) bool {
	layout, servers := d.Layout(), d.MountingServers(pool)
	return pool.Instance != "" || len(servers) < 2 || !slices.ContainsFunc(servers, func(s directory.Server) bool {
		a, _ := layout.Find(adapterOf(s.ID, pool))
		return a.Provisional
	})
}

// maxWatchers is the number of sidecars that keep scanning a pool for the sake of another server.
const maxWatchers = 4

// NeedsScanBy reports whether the sidecar of a server should help to settle a pool.
func NeedsScanBy(d *directory.Directory, pool directory.Pool, server string) bool {
	if IsSettled(d, pool) {
		return false
	}
	layout, earlier := d.Layout(), 0
	for _, s := range d.MountingServers(pool) {
		if a, _ := layout.Find(adapterOf(s.ID, pool)); a.Observed && s.ID < server {
			earlier++
		}
	}
	own, _ := layout.Find(adapterOf(server, pool))
	return own.Provisional || earlier < maxWatchers
}

// Unconfirmed returns a registered server of a pool that keeps part of the pool's usage from counting, or "".
func Unconfirmed(d *directory.Directory, pool directory.Pool) (server string) {
	layout, servers := d.Layout(), d.MountingServers(pool)
	for _, s := range servers {
		if a, _ := layout.Find(adapterOf(s.ID, pool)); a.Unproven || a.Provisional && len(servers) > 1 {
			return s.ID
		}
	}
	return ""
}

// IsAssumed reports whether only their equal paths suggest that the servers of a shared directory use one store.
func IsAssumed(d *directory.Directory, pool directory.Pool) bool {
	layout, servers := d.Layout(), d.MountingServers(pool)
	return layout != nil && len(servers) > 1 && slices.ContainsFunc(servers, func(s directory.Server) bool {
		a, _ := layout.Find(adapterOf(s.ID, pool))
		return !a.Confirmed
	})
}

// confirm records the servers that the observation has seen together in a shared pool. They join the confirmed servers
// if one of them is among those. Otherwise the two groups may use different stores, and the larger one is confirmed.
func (j *judge) confirm(backend string) {
	together := map[string]bool{j.Server: true}
	for _, id := range j.Alike {
		together[id] = true
	}
	for _, s := range j.Sightings {
		if s.Pool == j.Pool && s.Holds() && s.Keys >= diskscan.MinProof && !slices.Contains(j.Elsewhere, s.Server) {
			together[s.Server] = true
		}
	}
	var seen, confirmed []string
	members, joins := j.membersOf(backend), false
	for _, a := range members {
		if together[a.Server] {
			seen, joins = append(seen, a.Server), joins || a.Confirmed
		} else if a.Confirmed {
			confirmed = append(confirmed, a.Server)
		}
	}
	if !joins && j.countActive(seen) <= j.countActive(confirmed) {
		return
	}
	for _, a := range members {
		j.edit(a.Adapter, func(a *topology.Attachment) {
			a.Confirmed = together[a.Server] || joins && a.Confirmed
			a.Provisional = a.Provisional && !a.Confirmed
		})
	}
}

// markProvisional marks the unconfirmed servers of a shared pool. An observer that may have the wrong directory cannot
// confirm anyone, so it marks only itself.
func (j *judge) markProvisional(backend string) {
	for _, a := range j.membersOf(backend) {
		if j.Certain || a.Server == j.Server {
			j.edit(a.Adapter, func(a *topology.Attachment) { a.Provisional = !a.Confirmed })
		}
	}
}

// membersOf returns the attachments of a shared pool, including those of servers that have yet to report a location.
func (j *judge) membersOf(backend string) []topology.Attachment {
	j.settle()
	members := j.base.Members(backend)
	for _, id := range j.directory.Members().Mounts[backend] {
		if a, recorded := j.base.Find(adapterOf(id, directory.Pool{Backend: backend})); !recorded {
			members = append(members, a)
		}
	}
	return members
}
