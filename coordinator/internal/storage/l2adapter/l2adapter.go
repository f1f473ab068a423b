// Package l2adapter describes how the L2 adapters of MP servers handle deletes.
//
// Callers: eviction, purges and the delete command.
package l2adapter

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
)

// LMCache's L2 adapters remember the keys that their own process has stored, and some know no others. If another
// server deletes such a key from a shared pool, the writer still considers it stored, and does not report it when it is
// stored again. A delete therefore goes to the server that stored the copy.

// Adapter identifies one L2 adapter of one server.
type Adapter struct{ Server, Backend string }

// Pools describes how servers access their L2 pools.
type Pools interface {
	// Adapters returns the backend names of a server's L2 adapters.
	Adapters(id string) (backends []string)
	// Incarnation returns the number that identifies a server's current process in its cache events.
	Incarnation(id string) int64
}

// IsNative reports whether a backend uses LMCache's native connector. Such an adapter deletes any key, but reports only
// the deletion of keys that its own process has stored.
func IsNative(backend string) bool {
	switch topology.Type(backend) {
	case "fs_native", "resp", "mooncake_store", "hf3fs", "aerospike", "nixl_native", "native_plugin":
		return true
	}
	return false
}

// DeletesWithoutReport reports whether a server sends no cache event when it deletes the copy. Its response is then the
// only confirmation.
func DeletesWithoutReport(pools Pools, serverID string, placement *chunks.Placement) bool {
	return IsNative(placement.Backend) &&
		(placement.Instance != serverID || placement.Incarnation != pools.Incarnation(serverID))
}

// DeletesOnlyOwnKeys reports whether a backend keeps its files across restarts, but ignores the delete of a key that
// its running process has not stored.
func DeletesOnlyOwnKeys(backend string) bool { return topology.Type(backend) == "nixl_store_dynamic" }

// IgnoresDelete reports whether a server would confirm the delete of a copy, but keep the file.
func IgnoresDelete(pools Pools, serverID string, holder *chunks.Holder) bool {
	return DeletesOnlyOwnKeys(holder.Backend) &&
		(holder.Instance != serverID || holder.Incarnation != pools.Incarnation(serverID))
}

// ReportsAbsentKeys reports whether a backend also reports the deletion of a key that it lacks. A missing report
// then never means that the key was already gone.
func ReportsAbsentKeys(backend string) bool { return topology.Type(backend) == "s3" }

// CanList reports whether LMCache can list the keys of a backend.
func CanList(backend string) bool { return topology.Type(backend) == "s3" }

// Parameter returns the adapter's name for a request. It is empty if the server has only one adapter, so that the
// request equals that of LMCache's coordinator.
func (a Adapter) Parameter(pools Pools) string {
	if len(pools.Adapters(a.Server)) > 1 {
		return topology.Type(a.Backend)
	}
	return ""
}
