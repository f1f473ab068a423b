// Package pools decides which real store each L2 pool stands for, and answers questions about pools.
//
// The locations that servers report give the first answer (locate.go), and the store IDs that scans read override it
// (identify.go). The contents of a store only check the result (samples.go). Nothing here reads a clock or sends a
// request. coordinator/repair/DESIGN.md gives the reasons.
package pools

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// ID returns the name of a pool that does not depend on other pools, such as mp-1/fs, shared/s3 or shared/s3#2.
func ID(pool directory.Pool) string {
	if pool.Instance == "" {
		return "shared/" + pool.Backend
	}
	return pool.Instance + "/" + pool.Backend
}

// Order sorts the shared pools first, and then by server and backend.
func Order(a, b directory.Pool) int {
	return cmp.Or(cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.Backend, b.Backend))
}

// Name returns the name of a pool for the operator. It equals ID, except that the only shared pool of a type has no
// number.
func Name(d *directory.Directory, pool directory.Pool) string {
	if adapterType := topology.Type(pool.Backend); pool.Backend != adapterType {
		others := sharedBackends(d, adapterType)
		delete(others, pool.Backend)
		if len(others) == 0 {
			return ID(directory.Pool{Backend: adapterType})
		}
	}
	return ID(pool)
}

// sharedBackends returns the backends of a type's shared pools that have keys or a registered server.
func sharedBackends(d *directory.Directory, adapterType string) map[string]bool {
	backends := map[string]bool{}
	for backend := range d.Members().Mounts {
		if topology.Type(backend) == adapterType {
			backends[backend] = true
		}
	}
	for w := range d.Chunks().BytesByWriter() {
		if w.Shared && topology.Type(w.Backend) == adapterType {
			backends[w.Backend] = true
		}
	}
	return backends
}

// Of returns the pool to which an adapter is attached.
func Of(a topology.Attachment) directory.Pool {
	return directory.PoolOf(&chunks.Holder{Instance: a.Server, Backend: a.Backend, Shared: a.Shared})
}

// OfWriter returns the pool that holds a writer's placements.
func OfWriter(w topology.Writer) directory.Pool {
	return directory.PoolOf(&chunks.Holder{Instance: w.Server, Backend: w.Backend, Shared: w.Shared})
}

// adapterOf returns the adapter through which a server would mount a pool.
func adapterOf(server string, pool directory.Pool) topology.Adapter {
	return topology.Adapter{Server: server, Type: topology.Type(pool.Backend), Shared: pool.Instance == ""}
}

// Reached returns the pool that a request for an adapter type reaches on a server. LMCache picks the server's first
// adapter of that type.
func Reached(d *directory.Directory, server, adapterType string) (pool directory.Pool, found bool) {
	for _, adapter := range d.ServerAdapters(server) {
		if adapter.Type == adapterType {
			a, _ := d.Layout().Find(adapter)
			return Of(a), true
		}
	}
	return directory.Pool{}, false
}

// CanDelete reports whether a server's deletes reach a pool.
func CanDelete(d *directory.Directory, server string, pool directory.Pool) bool {
	reached, found := Reached(d, server, topology.Type(pool.Backend))
	return found && reached == pool
}

// Deleters returns the registered servers whose deletes reach a pool. A new server is in the first pool of its type
// until it has reported its location, so it is included only if no other server has.
func Deleters(d *directory.Directory, pool directory.Pool) []directory.Server {
	servers := slices.DeleteFunc(d.MountingServers(pool), func(s directory.Server) bool {
		return !CanDelete(d, s.ID, pool)
	})
	located := slices.DeleteFunc(slices.Clone(servers), func(s directory.Server) bool {
		_, recorded := d.Layout().Find(adapterOf(s.ID, pool))
		return !recorded
	})
	if len(located) > 0 {
		return located
	}
	return servers
}

// Locations returns the sorted directories or endpoints that the registered servers of a pool report for it.
func Locations(d *directory.Directory, pool directory.Pool) []string {
	locations := []string{}
	for _, a := range attached(d, pool) {
		if a.Location != "" {
			locations = append(locations, a.Location)
		}
	}
	slices.Sort(locations)
	return slices.Compact(locations)
}
