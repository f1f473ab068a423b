package chunks

// Hide excludes a server's L1 placements from queries, including those that it stores later, until Show, Drop or
// Forget is called for the server. The placements remain in the table. Only the writer may call Hide.
func (t *Table) Hide(instance string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setHidden(instance, true)
}

// Show makes the L1 placements of a hidden server visible again. Only the writer may call Show.
func (t *Table) Show(instance string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setHidden(instance, false)
}

// setHidden hides or shows a server's L1 placements. It is idempotent. The caller must hold t.mu for writing.
func (t *Table) setHidden(instance string, hidden bool) {
	if t.hidden[instance] == hidden {
		return
	}
	if hidden {
		t.hidden[instance] = true
	} else {
		delete(t.hidden, instance)
	}
	for _, holderID := range t.privateHolders(instance) {
		attrs := &t.holderAttrs[holderID]
		attrs.hidden = hidden && attrs.tier == L1
	}
	t.visibilityVersion++
}

// Drop removes all L1 placements of a server, whether or not they are hidden, and ends a Hide. The placements disappear
// from queries at once, and Sweep frees their memory later. Only the writer may call Drop.
func (t *Table) Drop(instance string) { t.dropHolders(instance, false) }

// Forget is like Drop, but also removes the placements in the server's private L2. Placements in shared pools remain.
func (t *Table) Forget(instance string) { t.dropHolders(instance, true) }

// DropL2 is like Drop for the L2 placements that a server has reported, in private or shared pools, whose holder
// matches. match runs under the table's lock. Only the writer may call DropL2.
//
// Cost: DropL2 visits the holders of all servers.
func (t *Table) DropL2(instance string, match func(*Holder) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id := range t.holders.entries {
		entry := &t.holders.entries[id]
		holder := entry.value.Holder
		if holder == nil || entry.refs == refsFree || t.holderAttrs[id].dropped {
			continue
		}
		if holder.Tier == L2 && holder.Instance == instance && match(holder) {
			t.dropHolder(uint32(id))
		}
	}
}

// dropHolders drops a server's L1 holders, and its private L2 holders too if includeL2 is true.
func (t *Table) dropHolders(instance string, includeL2 bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.setHidden(instance, false)
	for _, holderID := range t.privateHolders(instance) {
		if includeL2 || t.holderAttrs[holderID].tier == L1 {
			t.dropHolder(holderID)
		}
	}
}

// dropHolder marks a holder as dropped. It subtracts its placements from all totals, but leaves their records in the
// rows for Sweep. The caller must hold t.mu for writing.
func (t *Table) dropHolder(holderID uint32) {
	entry := &t.holders.entries[holderID]
	holder := &entry.value
	for familyID, usage := range holder.usage {
		family := &t.families.entries[familyID].value
		t.accountFamily(family, holder.Tier, -usage.keys, -usage.bytes)
		for rankIndex, keys := range usage.keysByRank {
			if keys != 0 {
				t.accountRanks(family.shape, usage, 1<<rankIndex, -keys)
			}
		}
	}
	if len(holder.usage) > 0 {
		t.live.holders--
		t.liveNameBytes -= holder.Holder.nameBytes()
	}
	*holder = holderState{Holder: holder.Holder}
	delete(t.holders.ids, entry.key) // If the same holder stores again, it gets a new ID.
	t.holderAttrs[holderID].dropped = true
	t.deadRecords += entry.refs
	t.visibilityVersion++
}

// VisibilityVersion returns a counter that increases when query results change in a way that a Watch does not report:
// when a server is hidden, shown or dropped, or when a model's engine layouts change. A caller that caches results
// must recompute them when the version changes. The version is local to this table, and differs between replicas.
func (t *Table) VisibilityVersion() uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.visibilityVersion
}
