package chunks

import "github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"

// TierFootprint is the amount of recently used data that a server holds in one tier, or in both tiers combined.
type TierFootprint struct {
	Used int64 // total bytes
	Only int64 // unique bytes: the part of Used that has no confirmed copy on another server or in a shared pool
}

// Footprint is the amount of recently used data that a server holds, and how much of it would be lost with the server.
// The indexes L1 and L2 describe one tier each. Index 0 describes both tiers combined, and counts a key once even if it
// is in both.
type Footprint [numTierSlots]TierFootprint

// FootprintsIn returns the footprint of each server in a scope, by server ID.
//
// Cost: FootprintsIn reads all rows, without blocking the writer for long.
func (t *Table) FootprintsIn(scope Scope) map[string]Footprint {
	scan := t.scanOwners(scope, func(scan *ownerScan, _ uint32, _ *rows.Row) {
		for _, ownerID := range scan.rowOwners {
			for tier, inRow := range scan.owners[ownerID].rowFootprint {
				scan.owners[ownerID].totalFootprint[tier].Used += inRow.Used
				scan.owners[ownerID].totalFootprint[tier].Only += inRow.Only
			}
		}
	})
	footprints := make(map[string]Footprint, len(scope.Servers))
	for instance := range scope.Servers {
		footprints[instance] = Footprint{}
	}
	// Use the names that the scan has saved, because the table may have reused the owner IDs by now.
	for i := range scan.owners {
		if owner := &scan.owners[i]; !owner.isPool() && !owner.outOfScope {
			footprints[owner.instance] = owner.totalFootprint
		}
	}
	return footprints
}
