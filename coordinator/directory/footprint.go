package directory

import (
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// MaxWindow is the longest time window that Footprints and Scope support.
const MaxWindow = chunks.MaxWindow * time.Minute

// Footprints returns, by server ID, how many bytes each server holds of the chunks that are pinned or were used within
// the window before now, and how many of those bytes have no confirmed copy elsewhere. It covers the servers that are
// registered or report events. See IndexState for how reliable each result is.
//
// Footprints reads only the directory, so it cannot distinguish temporary copies from permanent ones.
func (d *Directory) Footprints(now registry.Micros, window time.Duration) map[string]chunks.Footprint {
	return d.Chunks().FootprintsIn(d.Scope(now, window))
}

// Scope returns the parameters for a scan of the table of placements: the time window in which chunks must have been
// used unless they are pinned, and for each server and shared pool whether its copies count as confirmed.
//
// Ownership: the caller may modify the result.
func (d *Directory) Scope(now registry.Micros, window time.Duration) chunks.Scope {
	scope := chunks.Scope{Servers: map[string]chunks.Trust{}, DoubtfulPools: map[string]bool{}}
	scope.Pinned = d.pinnedChunks()
	scope.VolatileBackends = d.volatileBackends()
	scope.NowMinute, scope.WindowMinutes = windowInMinutes(now, min(window, MaxWindow))

	lostL2Events := map[string]bool{} // IDs of the servers that have lost events about a private pool
	for _, pool := range d.IncompletePools() {
		if !pool.Certain {
			continue
		}
		if pool.isShared() {
			scope.DoubtfulPools[pool.Backend] = true
		} else {
			lostL2Events[pool.Instance] = true
		}
	}
	for id := range d.presentServers() {
		copyState := d.Standing(id).State
		scope.Servers[id] = chunks.Trust{
			L1:    copyState == CopyConfirmed,
			L2:    (copyState == CopyConfirmed || copyState == CopyUnproven) && !lostL2Events[id],
			Shard: copyState == CopyShard,
		}
	}
	return scope
}

// pinnedChunks returns a predicate for the chunks that have a pin or a lease now, or nil if there are none. It errs on
// the side of including a chunk: it ignores ranks, and compares tags only for indexed leases.
func (d *Directory) pinnedChunks() func(space chunks.Namespace, hash []byte) bool {
	type pinnedChunk struct{ model, salt, hash string }
	pinned := map[pinnedChunk]bool{}
	for chunk := range captureMap(d, &d.pinTable.chunks).each() {
		pinned[pinnedChunk{chunk.Scope.Model, chunk.Scope.Salt, chunk.Hash}] = true
	}
	for pin := range captureMap(d, &d.legacyPins).each() {
		pinned[pinnedChunk{pin.Model, pin.Salt, string(pin.Hash)}] = true
	}
	leases := d.viewLeases() // last, because the upgrade to level 5 moves leases out of pinTable.chunks
	if len(pinned) == 0 && len(leases) == 0 {
		return nil
	}
	return func(space chunks.Namespace, hash []byte) bool {
		return pinned[pinnedChunk{space.Model, space.Salt, string(hash)}] || leases.contains(space, hash)
	}
}

// windowInMinutes converts a time window that ends at now to the resolution of the table of placements: the Unix minute
// of now, and the number of minute boundaries within the window.
func windowInMinutes(now registry.Micros, window time.Duration) (nowMinute, windowMinutes int64) {
	const microsPerMinute = 60e6
	nowMinute = int64(now) / microsPerMinute
	startMinute := (int64(now) - window.Microseconds()) / microsPerMinute
	return nowMinute, nowMinute - startMinute
}

// presentServers returns a new set with the IDs of the servers that are registered or report events.
func (d *Directory) presentServers() map[string]bool {
	servers := maps.Clone(d.Members().IDs)
	for stream := range captureMap(d, &d.streams).each() {
		if !stream.Absent && !stream.Deregistered { // A server that has deregistered may still report its last writes.
			servers[stream.Instance] = true
		}
	}
	return servers
}
