package feed

import (
	"hash/maphash"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// holders says which servers routers can send a chunk's prompts to. Chunks that lie beside each other in a
// prompt nearly always have the same owners, so what follows from those is kept for the next chunk.
type holders struct {
	members *directory.Members

	now    []owner // of the current chunk
	before []owner // of the last one, and what follows from them
	copies []routers.Copy
	sum    uint64
	seed   maphash.Seed
}

func (h *holders) begin(members *directory.Members) {
	if h.members != members {
		h.members, h.before, h.copies, h.sum = members, nil, nil, 0
	}
	h.now = h.now[:0]
}

// owner is a server or a shared pool that has a chunk.
type owner struct {
	name  string
	pool  bool
	tiers routers.Tiers
}

// add notes who has a chunk of an engine with these groups. Of a chunk that prompts only pass, those groups
// count with which they go on. What only L1 and L2 have together counts as L2.
func (h *holders) add(w *chunks.Whole, groups, on uint32) {
	in := func(tier chunks.Tier) bool {
		if w.Groups[0] == groups {
			return w.Groups[tier] == groups
		}
		return w.Groups[tier]&on != 0
	}
	o := owner{w.Name, w.Shared, routers.Disk}
	if !w.Shared && in(chunks.L1) {
		if o.tiers = routers.CPU; in(chunks.L2) {
			o.tiers |= routers.Disk
		}
	}
	h.now = append(h.now, o)
}

// credited returns where the chunk is whose owners were added since the last call, and a hash of that, which is
// 0 for nowhere. The copies are not changed any more.
func (h *holders) credited() ([]routers.Copy, uint64) {
	if !slices.Equal(h.now, h.before) {
		h.now, h.before = h.before, h.now
		h.credit()
	}
	h.now = h.now[:0]
	return h.copies, h.sum
}

// credit makes copies of what owners have.
func (h *holders) credit() {
	tiers := map[string]routers.Tiers{}
	for _, o := range h.before {
		switch mounting := h.members.Mounts[o.name]; {
		case !o.pool && h.members.IDs[o.name]:
			tiers[o.name] |= o.tiers
		// A pool that all mount decides nothing. Whoever has not used any yet may mount it, too: without
		// that, each new server would cost routers all chunks of the pool, and soon again.
		case o.pool && len(mounting) < h.members.Stored:
			for _, server := range mounting {
				tiers[server] |= o.tiers
			}
		}
	}
	// Routers must not get events for a server that may belong to another cluster.
	maps.DeleteFunc(tiers, func(server string, _ routers.Tiers) bool { return h.members.Unverified[server] })
	// Routers should stop sending requests to a server that is about to stop.
	maps.DeleteFunc(tiers, func(server string, _ routers.Tiers) bool { return h.members.Drained[server] })
	if h.copies, h.sum = nil, 0; len(tiers) == 0 {
		return
	}
	var sum maphash.Hash
	sum.SetSeed(h.seed)
	for _, server := range slices.Sorted(maps.Keys(tiers)) {
		h.copies = append(h.copies, routers.Copy{Server: server, Tiers: tiers[server]})
		maphash.WriteComparable(&sum, h.copies[len(h.copies)-1])
	}
	h.sum = max(sum.Sum64(), outdated+1)
}
