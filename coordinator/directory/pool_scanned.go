package directory

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file records which L2 pools have been scanned. A pool that cannot be listed loses its incomplete mark without a
// repair (see markUnlistable), so only this record shows that the index has all of its files. It needs format level 5.

// recordScan records that a scan has compared a whole pool. The next loss ends the record. The caller holds d.mu.
func (d *Directory) recordScan(p Pool) {
	if d.scannedPools.len() < maxIncompletePools {
		d.scannedPools.set(p, p)
	}
}

// unmarkPool removes the incomplete mark and the scan record of a pool that is gone. The caller holds d.mu.
func (d *Directory) unmarkPool(p Pool) {
	d.incompletePools.remove(p)
	d.scannedPools.remove(p)
}

// Scanned reports whether a scan has completed since the pool was last marked as incomplete.
func (d *Directory) Scanned(p Pool) bool {
	_, scanned := lookup(d, &d.scannedPools, p)
	return scanned
}

// Pools returns the L2 pools that an active server mounts, that have indexed keys, or that are marked as incomplete,
// sorted by server ID and backend.
func (d *Directory) Pools() (pools []Pool) {
	for stream := range captureMap(d, &d.streams).each() {
		for _, mount := range stream.currentMounts() {
			if !stream.Absent {
				pools = append(pools, stream.pool(mount))
			}
		}
	}
	for _, usage := range d.Chunks().UsageIn(func(chunks.Namespace) bool { return true }) {
		if usage.Tier == chunks.L2 {
			pools = append(pools, PoolOf(&usage.Holder))
		}
	}
	for _, mark := range d.IncompletePools() {
		pools = append(pools, mark.Pool)
	}
	slices.SortFunc(pools, func(a, b Pool) int {
		return cmp.Or(strings.Compare(a.Instance, b.Instance), strings.Compare(a.Backend, b.Backend))
	})
	return slices.DeleteFunc(slices.Compact(pools), func(p Pool) bool { return p.Backend == p2pBackend })
}
