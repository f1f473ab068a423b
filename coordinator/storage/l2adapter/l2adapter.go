// Package l2adapter says what to expect when a particular MP server is asked to delete a particular L2 copy. Package
// l2type has the facts about each type of adapter.
package l2adapter

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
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

// DeletesWithoutReport reports whether a server sends no cache event when it deletes the copy. Its response is then the
// only confirmation.
func DeletesWithoutReport(pools Pools, serverID string, placement *chunks.Placement) bool {
	return l2type.Of(placement.Backend).Reports == l2type.ReportsOwnKeys &&
		!isWriter(pools, serverID, &placement.Holder)
}

// IgnoresDelete reports whether a server would confirm the delete of a copy, but keep the file.
func IgnoresDelete(pools Pools, serverID string, holder *chunks.Holder) bool {
	switch l2type.Of(holder.Backend).Deletes {
	case l2type.DeletesNothing:
		return true
	case l2type.DeletesOwnKeys:
		return !isWriter(pools, serverID, holder)
	}
	return false
}

// isWriter reports whether the running process of a server has stored a copy.
func isWriter(pools Pools, serverID string, holder *chunks.Holder) bool {
	return holder.Instance == serverID && holder.Incarnation == pools.Incarnation(serverID)
}

// Parameter returns the adapter's name for a request. It is empty if the server has only one adapter, so that the
// request equals that of LMCache's coordinator.
func (a Adapter) Parameter(pools Pools) string {
	if len(pools.Adapters(a.Server)) > 1 {
		return topology.Type(a.Backend)
	}
	return ""
}
