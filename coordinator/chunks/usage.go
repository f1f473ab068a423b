package chunks

// Usage is the amount of data that one tenant has in one storage: a tier and backend of a server, or a shared pool.
type Usage struct {
	Holder        // identifies the storage; Incarnation is always 0, and Instance is "" for a shared pool
	Salt   string // the tenant's cache_salt
	Keys   int64  // number of placements
	Bytes  int64  // total size of the placements
}

// Usage returns the visible placements and bytes of each tenant in each storage, in no particular order.
//
// Cost: linear in the number of (holder, key family) pairs. No rows are read.
func (t *Table) Usage() []Usage {
	type storageAndTenant struct {
		storageKey
		salt string
	}
	t.mu.RLock()
	numHolders := len(t.holders.entries)
	t.mu.RUnlock()
	result := make([]Usage, 0, numHolders)
	indexOf := make(map[storageAndTenant]int, numHolders)
	t.forEachUsage(func(h *Holder, f *Family, usage totals) {
		key := storageAndTenant{storageKey: h.storageKey(), salt: f.Salt}
		i, seen := indexOf[key]
		if !seen {
			i = len(result)
			indexOf[key] = i
			storage := Holder{Instance: key.instance, Tier: key.tier, Backend: key.backend, Shared: key.shared}
			result = append(result, Usage{Holder: storage, Salt: key.salt})
		}
		result[i].Keys += usage.keys
		result[i].Bytes += usage.bytes
	})
	return result
}

// StorageUsage is like Usage, but adds up all tenants, and leaves Salt empty.
//
// Cost: linear in the number of holders.
func (t *Table) StorageUsage() (result []Usage) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	indexOf := map[storageKey]int{}
	for holderID := range t.holders.entries {
		holder := &t.holders.entries[holderID].value
		if holder.total.keys == 0 || !t.isVisible(uint32(holderID)) {
			continue
		}
		key := holder.storageKey()
		i, seen := indexOf[key]
		if !seen {
			i = len(result)
			indexOf[key] = i
			storage := Holder{Instance: key.instance, Tier: key.tier, Backend: key.backend, Shared: key.shared}
			result = append(result, Usage{Holder: storage})
		}
		result[i].Keys += holder.total.keys
		result[i].Bytes += holder.total.bytes
	}
	return result
}

// BytesByTenant returns the size of each tenant's visible placements in a tier, by salt.
//
// Cost: linear in the number of key families for L2, and in the number of (holder, key family) pairs for L1.
func (t *Table) BytesByTenant(tier Tier) map[string]int64 {
	t.mu.RLock()
	bySalt := make(map[string]int64, t.live.families)
	t.mu.RUnlock()
	if tier != L2 {
		t.forEachUsage(func(h *Holder, f *Family, usage totals) {
			if h.Tier == tier {
				bySalt[f.Salt] += usage.bytes
			}
		})
		return bySalt
	}
	id := 0
	for more := true; more; {
		t.withReadLock(func() {
			for end := min(id+usageEntriesPerLock, len(t.families.entries)); id < end; id++ {
				if family := &t.families.entries[id]; family.value.inL2.keys > 0 {
					bySalt[family.key.Salt] += family.value.inL2.bytes
				}
			}
			more = id < len(t.families.entries)
		})
	}
	return bySalt
}

// FamilyUsage is the amount of data that all holders together store in one key family.
type FamilyUsage struct {
	Family
	Keys, Bytes int64 // number and total size of the placements; a key with several copies counts several times
}

// Families returns the usage of each key family that has a visible placement, in no particular order.
func (t *Table) Families() []FamilyUsage {
	byFamily := map[Family]totals{}
	t.forEachUsage(func(_ *Holder, f *Family, usage totals) {
		sum := byFamily[*f]
		byFamily[*f] = totals{keys: sum.keys + usage.keys, bytes: sum.bytes + usage.bytes}
	})
	result := make([]FamilyUsage, 0, len(byFamily))
	for f, sum := range byFamily {
		result = append(result, FamilyUsage{Family: f, Keys: sum.keys, Bytes: sum.bytes})
	}
	return result
}

// L1KeysIn returns the number of placements of the matching families in each server's L1. match runs under the
// table's lock.
//
// Cost: linear in the number of (holder, key family) pairs. No rows are read.
func (t *Table) L1KeysIn(match func(*Family) bool) map[string]int64 {
	keys := map[string]int64{}
	t.forEachUsage(func(h *Holder, f *Family, sum totals) {
		if h.Tier == L1 && sum.keys > 0 && match(f) {
			keys[h.Instance] += sum.keys
		}
	})
	return keys
}

// L1Keys returns the number of placements in a server's private L1, including hidden ones.
func (t *Table) L1Keys(instance string) (keys int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, holderID := range t.privateHolders(instance) {
		if t.holderAttrs[holderID].tier == L1 {
			keys += t.holders.entries[holderID].value.total.keys
		}
	}
	return keys
}

// usageEntriesPerLock is the approximate number of totals that forEachUsage reads before it releases the lock. A
// blocked writer would delay all later Raft entries, and with them the heartbeats of MP servers.
const usageEntriesPerLock = 4096

// forEachUsage calls visit with the totals of each visible holder in each of its key families. visit runs under the
// read lock, which forEachUsage releases periodically, so the totals are not a consistent snapshot.
func (t *Table) forEachUsage(visit func(*Holder, *Family, totals)) {
	holderID := 0
	for more := true; more; {
		t.withReadLock(func() {
			numHolders := len(t.holders.entries)
			for numRead := 0; holderID < numHolders && numRead < usageEntriesPerLock; holderID++ {
				holder := &t.holders.entries[holderID].value
				numRead += 1 + len(holder.usage)
				if !t.isVisible(uint32(holderID)) {
					continue
				}
				for familyID, usage := range holder.usage {
					visit(holder.Holder, &t.families.entries[familyID].key, usage.totals)
				}
			}
			more = holderID < numHolders
		})
	}
}
