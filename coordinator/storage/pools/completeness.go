package pools

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

// Completeness says whether the index of a pool has every key of its store, or why it may not. GET /status, GET
// /storage, diagnoses and purges all take their answer from CompletenessOf.
type Completeness uint8

const (
	// Complete means that the store was listed, scanned or empty after its servers last started, and that no cache
	// event has been lost since.
	Complete Completeness = iota
	// AwaitsListing means that the leader has yet to list the store for the keys that no event has reported.
	AwaitsListing
	// NotInspected means that the store may have such keys, and cannot be listed. Only a scan would find them.
	NotInspected
	// EventsLost means that cache events of one of the pool's servers were lost, and that nothing has repaired that.
	EventsLost
)

// RepairRecords is the part of directory.Directory that CompletenessOf reads.
type RepairRecords interface {
	IncompletePool(pool directory.Pool) (directory.IncompletePool, bool)
	Scanned(pool directory.Pool) bool
}

// CompletenessOf returns the completeness of a pool's index.
func CompletenessOf(d RepairRecords, pool directory.Pool) Completeness {
	adapter := l2type.Of(pool.Backend)
	mark, isMarked := d.IncompletePool(pool)
	switch {
	case mark.Certain:
		return EventsLost
	case adapter.Restart == l2type.Volatile: // It starts empty, so events have reported all of its keys.
		return Complete
	case adapter.Listable && isMarked:
		return AwaitsListing
	case adapter.Listable, d.Scanned(pool): // A new mark ends the record of a scan.
		return Complete
	}
	return NotInspected
}

// IsComplete reports whether the index of a pool has every key of its store.
func IsComplete(d RepairRecords, pool directory.Pool) bool {
	return CompletenessOf(d, pool) == Complete
}
