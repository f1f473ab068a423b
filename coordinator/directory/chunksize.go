package directory

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Bind sets the fleet's chunk size if it has none yet, and returns the fleet's chunk size. From format level 4 on, a
// size above MaxChunkSize is not set.
func (d *Directory) Bind(size int64) int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.chunkSize == 0 && d.chunkSizeAllowed(size) {
		d.setChunkSize(size)
	}
	return d.chunkSize
}

// setChunkSize sets the fleet's chunk size, and reindexes the token IDs that arrived before it. The caller holds mu.
func (d *Directory) setChunkSize(size int64) {
	d.resizePins(size)
	if index := d.indexed(size); index != d.indexed(d.chunkSize) {
		d.contents = d.contents.reindexed(index)
	}
	d.chunkSize = size
	d.indexPrefixFragments(size)
}

// ChangeChunkSize is like Bind, but also replaces an existing chunk size if no server is registered or force is set. It
// returns the fleet's chunk size.
//
// Hashes that were computed for another size match no prompt, so a change drops all placements and token IDs. Quotas
// stay. The servers may still hold the dropped chunks, so from format level 4 on their caches are marked as incomplete.
// For pins, see resizePins.
func (d *Directory) ChangeChunkSize(size int64, force bool) int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.chunkSize == size || d.chunkSize != 0 && !force && d.servers.len() > 0 || !d.chunkSizeAllowed(size) {
		return d.chunkSize
	}
	if d.chunkSize != 0 {
		d.contents = contents{generation: d.contents.generation + 1}
		d.Prefixes().Reset()
		d.loads++
		table := chunks.New(d.TableOptions())
		for c := range d.streams.each() {
			if c.Silent && !c.Left {
				table.Hide(c.Instance)
			}
		}
		d.table.Store(table)
		if d.KnowsLevel4() {
			d.markDroppedCachesIncomplete()
		}
	}
	d.setChunkSize(size)
	return size
}

// markDroppedCachesIncomplete marks the L1 and the L2 pools of every server that has reported events as incomplete. The
// caller holds mu.
func (d *Directory) markDroppedCachesIncomplete() {
	for _, instance := range slices.Sorted(maps.Keys(d.streams.places)) {
		c := d.streams.change(instance)
		if c.Incarnation < 0 {
			continue
		}
		c.markGap(c.Sent)
		for _, m := range c.Mounts {
			d.markPoolIncomplete(c.pool(m), true, c.Sent, 0, 0)
		}
	}
}

// ChunkSize returns the fleet's chunk size, or 0 if it has none yet.
func (d *Directory) ChunkSize() int64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.chunkSize
}
