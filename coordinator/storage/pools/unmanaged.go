package pools

import (
	"fmt"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
)

// Obstacle explains why kvctrl cannot delete all that the servers of a pool store.
type Obstacle struct{ Cause, Remedy string }

// Unmanaged returns those of the given pools that have an obstacle. A pool without a registered server has none: it is
// merely unreachable.
func Unmanaged(d *directory.Directory, list ...directory.Pool) map[directory.Pool]Obstacle {
	withOrphans := sync.OnceValue(func() map[directory.Pool]bool { return poolsWithOrphans(d) })
	obstacles := map[directory.Pool]Obstacle{}
	for _, pool := range list {
		adapterType := topology.Type(pool.Backend)
		if len(d.MountingServers(pool)) == 0 {
			continue
		}
		if cause := secondAdapter(d, pool); cause != "" {
			obstacles[pool] = Obstacle{Cause: cause, Remedy: SecondAdapterRemedy(adapterType)}
		} else if l2type.Of(adapterType).Deletes == l2type.DeletesNothing {
			obstacles[pool] = Obstacle{
				Cause:  "LMCache cannot delete from " + adapterType,
				Remedy: "limit and empty the store with its own tools, or use another adapter",
			}
		} else if l2type.Of(adapterType).Deletes == l2type.DeletesOwnKeys && withOrphans()[pool] {
			remedy := "use fs_native instead, and empty the directory"
			if pool.Instance != "" {
				remedy = "stop the MP server, empty its directory, and run kvctrld forget ID --storage; the " +
					"fs_native adapter does not have this limitation"
			}
			obstacles[pool] = Obstacle{
				Cause: adapterType + " cannot delete the files of an earlier process", Remedy: remedy,
			}
		}
	}
	return obstacles
}

// SecondAdapterRemedy returns the advice for a server with several adapters of one type.
func SecondAdapterRemedy(adapterType string) string {
	if l2type.Of(adapterType).Scannable {
		return "use fs for one directory and fs_native for the other, or combine the disks into one volume; then " +
			"scan each directory"
	}
	return "give each MP server only one " + adapterType + " adapter, and empty the other stores by hand"
}

// secondAdapter returns the cause if a pool is, or hides, an adapter that deletes cannot reach, or else "".
func secondAdapter(d *directory.Directory, pool directory.Pool) string {
	servers := Deleters(d, pool)
	adapterType := topology.Type(pool.Backend)
	if len(servers) == 0 {
		return fmt.Sprintf("it is the second %s adapter of its MP servers, and LMCache deletes only from the first",
			adapterType)
	}
	for _, server := range servers {
		if a := Record(d, server.ID, pool); hidesAdapters(d, a) {
			subject := "the server"
			if pool.Instance == "" {
				subject = "MP server " + server.ID
			}
			return fmt.Sprintf("%s has %d %s adapters, and LMCache deletes only from the first, so the others "+
				"keep growing and their usage is unknown", subject, a.Count, adapterType)
		}
	}
	return ""
}

// hidesAdapters reports whether the server of a record has further adapters of its type, which have no pool.
func hidesAdapters(d *directory.Directory, a topology.Attachment) bool {
	return a.Count > 1 && a.Count > CountVisible(d, a.Server, a.Type)
}

// CountVisible returns how many of a server's adapters of one type have a pool of their own: at most a private one and
// a shared one.
func CountVisible(d *directory.Directory, server, adapterType string) (n int64) {
	for _, adapter := range d.ServerAdapters(server) {
		if adapter.Type == adapterType {
			n++
		}
	}
	return n
}

// poolsWithOrphans returns the pools that have keys whose process has ended.
func poolsWithOrphans(d *directory.Directory) map[directory.Pool]bool {
	found := map[directory.Pool]bool{}
	for w := range d.Chunks().BytesByWriter() {
		if w.Incarnation != d.Incarnation(w.Server) || !d.IsActive(w.Server) {
			found[OfWriter(w)] = true
		}
	}
	return found
}
