// Package disks keeps the index of each MP server's disk true to the disk. Tracker passes the index to the server that
// returns with the disk under a new ID, and drops the index of a disk that never returns. Scans is the replicas' side
// of kvctrld scan. Neither reads a clock or sends a request itself. coordinator/repair/DESIGN.md gives the reasons.
package disks

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// keysByPool returns the number of indexed keys of each private pool that has any.
func keysByPool(d *directory.Directory) map[directory.Pool]int64 {
	keys := map[directory.Pool]int64{}
	for _, usage := range d.Chunks().StorageUsage() {
		if usage.Tier == chunks.L2 && !usage.Shared {
			keys[directory.PoolOf(&usage.Holder)] = usage.Keys
		}
	}
	return keys
}
