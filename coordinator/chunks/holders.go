package chunks

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks/internal/rows"
)

// storageKey identifies a physical storage, regardless of which process reported it: one backend in one tier of a
// server, or a shared pool. A KV cache key has at most one placement in each storage.
//
// A storageKey with tier 0 identifies an owner instead: a server with all of its private storages, or a shared pool.
type storageKey struct {
	instance string // server ID; "" for a shared pool
	backend  string // "" in the owner key of a server
	tier     Tier   // 0 in an owner key
	shared   bool   // true for a shared pool
}

// storageKey returns the key of the physical storage that contains the holder's placements.
func (h *Holder) storageKey() storageKey {
	if h.Shared {
		return storageKey{backend: h.Backend, tier: h.Tier, shared: true}
	}
	return storageKey{instance: h.Instance, backend: h.Backend, tier: h.Tier}
}

// ownerKey returns the key of the server or shared pool that owns the holder's placements.
func (h *Holder) ownerKey() storageKey {
	if h.Shared {
		return storageKey{backend: h.Backend, shared: true}
	}
	return storageKey{instance: h.Instance}
}

// holderState holds the running totals of an interned holder. The totals are reset when the holder is dropped.
type holderState struct {
	*Holder                         // immutable, so readers may keep the pointer after they release the lock
	digest  uint64                  // sum of the recordDigest of all of the holder's records
	usage   map[uint32]*holderUsage // family ID -> totals; has only the families in which the holder has placements
	total   totals                  // sum of usage

	// A one-entry cache of usage, which avoids a map lookup for each chunk of a run.
	cachedFamilyID uint32
	cachedUsage    *holderUsage
}

// holderAttrs holds the attributes of a holder that reads and writes check for every record. They are kept apart from
// holderState, in a dense slice, so that they stay in the CPU cache.
type holderAttrs struct {
	storageID uint32 // ID of Holder.storageKey in Table.storages
	ownerID   uint32 // ID of Holder.ownerKey in Table.storages
	tier      Tier
	hidden    bool // true while Table.Hide excludes the holder's placements from queries
	dropped   bool // true after Table.Drop or Table.Forget; the holder's records are garbage
}

// isVisible reports whether queries see the placements of a holder, that is, whether it is neither hidden nor dropped.
func (t *Table) isVisible(holderID uint32) bool {
	attrs := &t.holderAttrs[holderID]
	return !attrs.hidden && !attrs.dropped
}

// internHolder returns the ID of a holder, and initializes the holder's state and attributes if the holder is new.
func (t *Table) internHolder(h Holder) uint32 {
	id, created := t.holders.intern(h)
	if !created {
		return id
	}
	if id >= rows.MaxHolders {
		panic("bug: more than 4 million holders have placements")
	}
	t.holders.entries[id].value = holderState{Holder: &h, usage: map[uint32]*holderUsage{}}
	if int(id) == len(t.holderAttrs) {
		t.holderAttrs = append(t.holderAttrs, holderAttrs{})
	}
	attrs := holderAttrs{
		storageID: t.storages.acquire(h.storageKey()),
		ownerID:   t.storages.acquire(h.ownerKey()),
		tier:      h.Tier,
		hidden:    h.Tier == L1 && !h.Shared && t.hidden[h.Instance],
	}
	t.holderAttrs[id] = attrs
	if !h.Shared {
		owned := &t.storages.entries[attrs.ownerID].value
		*owned = append(*owned, id)
	}
	return id
}

// privateHolders returns the IDs of a server's holders, excluding shared pools and dropped holders, in a new slice.
func (t *Table) privateHolders(instance string) []uint32 {
	ownerID := t.storages.ids[storageKey{instance: instance}]
	owned := t.storages.entries[ownerID].value
	return slices.DeleteFunc(slices.Clone(owned), func(id uint32) bool { return t.holderAttrs[id].dropped })
}

// Owns reports whether a server has any placement in its L1 or its private L2, including hidden placements.
func (t *Table) Owns(instance string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	hasPlacements := func(id uint32) bool { return len(t.holders.entries[id].value.usage) > 0 }
	return slices.ContainsFunc(t.privateHolders(instance), hasPlacements)
}
