package directory

import (
	"cmp"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// This file records which L2 pools have an incomplete index. A gap in L1 is recorded in its server's
// Cursor instead, because L1 ends with the server's process.

// maxIncompletePools is the maximum number of pools that can be marked as incomplete. All replicas must use the
// same value.
const maxIncompletePools = 2 * MaxStreams

// IncompletePool marks an L2 pool whose index may lack keys, or may list keys that are gone. A repair clears the mark.
type IncompletePool struct {
	Pool
	// Since is the time of the first loss, by the clock of the affected server, or 0 if unknown.
	Since registry.Micros
	// Last is the value of RepairState.Losses after the pool's newest loss. A repair that began earlier does not clear
	// the mark.
	Last uint64
	// Batches and Events count what the pool's servers have lost, about this pool or any other holder.
	Batches, Events int64
	// Certain is true if events were lost. Otherwise a server has started without reporting the pool's
	// existing contents, or has not reported deletes.
	Certain bool
	// Unlistable is true if the pool's servers cannot list its keys, so that the pool cannot be repaired.
	Unlistable bool
}

// poolLoss describes one occurrence that makes the index of a pool incomplete.
type poolLoss struct {
	certain         bool            // true if events were lost, and false if changes may only have gone unreported
	at              registry.Micros // time of the loss by the server's clock; 0 if unknown
	batches, events int64           // numbers of lost batches and events, as far as they are known
}

// markPoolIncomplete adds a loss to the mark of a pool, and creates the mark if necessary. The caller holds d.mu.
func (d *Directory) markPoolIncomplete(p Pool, loss poolLoss) {
	d.repairs.Losses++
	d.scannedPools.remove(p)
	if !d.incompletePools.has(p) {
		if d.incompletePools.len() >= maxIncompletePools {
			return
		}
		d.incompletePools.set(p, IncompletePool{Pool: p, Since: loss.at})
	}
	mark := d.incompletePools.edit(p)
	mark.Last = d.repairs.Losses
	d.addLost(&mark.Batches, loss.batches)
	d.addLost(&mark.Events, loss.events)
	mark.Certain = mark.Certain || loss.certain
}

// markCachesIncomplete records that an unknown number of a server's events were lost: the server gets an L1 gap, and
// all its L2 pools are marked as incomplete. The caller holds d.mu and may modify stream.
func (d *Directory) markCachesIncomplete(stream *Cursor) {
	stream.markGap(stream.Sent)
	for _, mount := range stream.Mounts {
		d.markPoolIncomplete(stream.pool(mount), poolLoss{certain: true, at: stream.Sent})
	}
}

// recordMount adds the L2 pool of a batch to the server's mounts if the server has not named the pool before. A new
// pool is incomplete, because its existing keys were never reported. Events that the server lost earlier may also have
// been about this pool, even if the server's L1 has been repaired since. The caller holds d.mu.
func (d *Directory) recordMount(stream *Cursor, b *Batch) {
	mount := Mount{Backend: b.Backend, Shared: b.Shared}
	if b.Tier != chunks.L2 || mount.Backend == "" || slices.Contains(stream.Mounts, mount) {
		return
	}
	if !d.newMountFits(stream, mount.Backend) {
		return
	}
	stream.Mounts = append(slices.Clone(stream.Mounts), mount)
	d.membersVersion.Add(1)

	loss := poolLoss{at: b.Sent}
	if stream.Gap || len(stream.Holes) > 0 || stream.Dropped > 0 {
		loss = poolLoss{certain: true, at: stream.GapSince, batches: stream.Missing, events: stream.Dropped}
	}
	d.markPoolIncomplete(stream.pool(mount), loss)
}

// markPoolsAfterRestart marks the pools of a server that has a new process as possibly incomplete, because the previous
// process may not have reported its last changes. It also clears Unlistable, because the new process may be able to
// list the pools. The caller holds d.mu.
func (d *Directory) markPoolsAfterRestart(stream *Cursor, at registry.Micros) {
	for _, mount := range stream.Mounts {
		pool := stream.pool(mount)
		d.markPoolIncomplete(pool, poolLoss{at: at})
		if d.incompletePools.has(pool) {
			d.incompletePools.edit(pool).Unlistable = false
		}
	}
}

// unmarkPrivatePools removes the incomplete marks of a server's private pools. The caller holds d.mu.
func (d *Directory) unmarkPrivatePools(stream *Cursor) {
	for _, mount := range stream.Mounts {
		if !mount.Shared {
			d.unmarkPool(stream.pool(mount))
		}
	}
}

// RemoveLostPlacements removes placements that an L2 holder does not seem to have, and marks the holder's pool as
// incomplete so that a repair verifies the removal. It is idempotent.
func (d *Directory) RemoveLostPlacements(holder chunks.Holder, families []chunks.Family, runs []chunks.Run) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.Chunks().Delete(holder, families, runs)
	pool := PoolOf(&holder)
	if !d.incompletePools.has(pool) && d.incompletePools.len() < maxIncompletePools {
		d.markPoolIncomplete(pool, poolLoss{})
	}
}

// IncompletePools returns the L2 pools whose index may be incomplete, sorted by server ID and backend.
func (d *Directory) IncompletePools() []IncompletePool {
	pools := captureMap(d, &d.incompletePools).toSlice()
	pools = slices.DeleteFunc(pools, func(p IncompletePool) bool { return p.Backend == p2pBackend })
	slices.SortFunc(pools, func(a, b IncompletePool) int {
		return cmp.Or(strings.Compare(a.Instance, b.Instance), strings.Compare(a.Backend, b.Backend))
	})
	return pools
}

// IncompletePool returns the mark of an incomplete pool, or false if the pool's index is complete.
func (d *Directory) IncompletePool(p Pool) (IncompletePool, bool) {
	return lookup(d, &d.incompletePools, p)
}
