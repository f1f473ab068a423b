package engines

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/internal/routers"
)

var _ routers.TenantIndex = (*Engines)(nil)

// Holdings implements routers.TenantIndex. It locks the index for one engine at a time, so that events are not
// held up.
func (e *Engines) Holdings(salt *string) (found []routers.Holding) {
	idx := e.index
	idx.mu.RLock()
	addresses := slices.Sorted(maps.Keys(e.pods))
	idx.mu.RUnlock()
	for _, address := range addresses {
		holding := routers.Holding{Pod: address}
		idx.mu.RLock()
		for _, c := range idx.caches {
			if c != nil && c.pod.address == address {
				holding.Model = c.pod.model
				holding.Blocks += idx.countBlocks(c, salt)
			}
		}
		idx.mu.RUnlock()
		if holding.Blocks > 0 {
			found = append(found, holding)
		}
	}
	return found
}

// countBlocks counts a tenant's blocks in a cache, once for each tier. The connector's blocks are the MP server's.
func (idx *index) countBlocks(c *rankCache, salt *string) (count int64) {
	var scope uint64
	if salt != nil {
		scope = idx.promptStart("", *salt).scope
	}
	for t := range tierConnector {
		for _, b := range c.blocks[t] {
			if salt == nil || sameTenant(b.end.scope, scope) {
				count++
			}
		}
	}
	return count
}
