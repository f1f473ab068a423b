package chunks

import "github.com/kvctrl/kvctrl/internal/telemetry/limits"

// Capacity limits of a table. They decide whether a Raft entry takes effect, so they must be the same on all replicas.
// Dropped placements do not count toward the limits, whether or not they have been swept.
const (
	MaxHolders  = 1_000_000     // holders with placements; each incarnation of a server counts separately
	MaxFamilies = 1_000_000     // key families with placements
	MaxSizes    = 20_000_000    // distinct sizes of placements
	MaxKeys     = 1_400_000_000 // placements
)

// resourceCounts has one number for each resource that a table limits. It holds either the usage or the limits.
type resourceCounts struct {
	holders  int   // holders with placements
	families int   // key families with placements
	sizes    int   // distinct sizes of placements
	keys     int64 // placements
}

// defaultLimits are the capacity limits of every table, except in tests.
var defaultLimits = resourceCounts{holders: MaxHolders, families: MaxFamilies, sizes: MaxSizes, keys: MaxKeys}

// HasCapacity reports whether a Store with the same arguments would stay within the table's limits. The result is the
// same on all replicas. MaxSizes and MaxKeys are checked only against the current contents, so one Store may exceed
// them, after which HasCapacity returns false.
func (t *Table) HasCapacity(h Holder, families []Family, runs []Run) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	most := &t.limits
	holdersAfter := t.live.holders
	if len(t.holders.entries[t.holders.ids[h]].value.usage) == 0 {
		holdersAfter++
	}
	if holdersAfter > most.holders || t.live.keys >= most.keys {
		return false
	}
	// The number of interned sizes is a cheap upper bound of the number of live sizes.
	if len(t.sizes.ids) >= most.sizes && t.countLiveSizes() >= most.sizes {
		return false
	}
	if t.live.families+len(families) <= most.families {
		return true // In the common case, the families fit even if all of them are new.
	}
	newFamilies := map[Family]bool{}
	for _, run := range runs {
		if f := families[run.Family]; t.families.entries[t.families.ids[f]].value.stored.keys == 0 {
			newFamilies[f] = true
		}
	}
	return t.live.families+len(newFamilies) <= most.families
}

// countLiveSizes returns the number of distinct sizes among the placements that have not been dropped. It reads all
// rows if any interned size might be unused. The caller must hold t.mu.
func (t *Table) countLiveSizes() (count int) {
	if t.deadRecords == 0 && len(t.sizes.reclaimable) == 0 {
		return len(t.sizes.ids)
	}
	seen := make([]bool, len(t.sizes.entries))
	for rowNum := uint32(1); rowNum < t.rows.End(); rowNum++ {
		for _, record := range t.rows.Records(t.rows.At(rowNum)) {
			if sizeID := record.Size(); !t.holderAttrs[record.Holder()].dropped && !seen[sizeID] {
				seen[sizeID] = true
				count++
			}
		}
	}
	return count
}

// MaxNameBytes limits the total length of the strings in all key families and holders that have placements. From format
// level 4 on, the limit decides whether a Raft entry takes effect, so it must be the same on all replicas.
const MaxNameBytes = 256 << 20

// nameBytes returns the total length of the family's strings, which counts toward MaxNameBytes.
func (f *Family) nameBytes() int { return len(f.Model) + len(f.Salt) + len(f.Tags) }

// nameBytes returns the total length of the holder's strings, which counts toward MaxNameBytes.
func (h *Holder) nameBytes() int { return len(h.Instance) + len(h.Backend) }

// HasNameCapacity reports whether a Store with the same arguments would stay within MaxNameBytes. The result is always
// true for a Store that adds neither a key family nor a holder.
func (t *Table) HasNameCapacity(h Holder, families []Family, runs []Run) bool {
	maxGrowth := h.nameBytes()
	for i := range families {
		maxGrowth += families[i].nameBytes()
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	if t.liveNameBytes+maxGrowth <= MaxNameBytes {
		return true
	}
	growth := 0
	if len(t.holders.entries[t.holders.ids[h]].value.usage) == 0 {
		growth = h.nameBytes()
	}
	counted := make([]bool, len(families))
	for _, run := range runs {
		f := &families[run.Family]
		if !counted[run.Family] && t.families.entries[t.families.ids[*f]].value.stored.keys == 0 {
			growth += f.nameBytes()
		}
		counted[run.Family] = true
	}
	return growth == 0 || t.liveNameBytes+growth <= MaxNameBytes
}

const (
	// maxTaggedFamilyBytes is the memory budget for key families that have tags. It fits 200,000 families with
	// LMCache's tag for a LoRA adapter.
	maxTaggedFamilyBytes = 64 << 20
	// taggedFamilyOverheadBytes is the amount that each such family counts toward the budget, besides its tags.
	taggedFamilyOverheadBytes = 256
)

// Admits reports whether a store into a key family fits the memory budget for families with tags. A family that
// the table already knows is always admitted, and so is one whose only tag, if any, is the plugin's suffix.
//
// The result may differ between replicas. Call Admits before proposing a Raft entry, and never while applying one.
func (t *Table) Admits(f *Family) bool {
	if f.Tags.WithoutSuffix() == "" {
		return true
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.taggedFamilyBytes < maxTaggedFamilyBytes || t.families.ids[*f] != 0
}

// accountTaggedFamily updates the memory estimate that Admits checks. delta is 1 when a family is interned, and -1 when
// its ID is reclaimed. The plugin's suffix does not count as a tag.
func (t *Table) accountTaggedFamily(f *Family, delta int) {
	if f.Tags.WithoutSuffix() != "" {
		t.taggedFamilyBytes += delta * (taggedFamilyOverheadBytes + len(f.Tags))
	}
}

// LimitUsage returns the usage of the table's limits. The counts of sizes and of tags include entries that have no
// placements any more, until those are swept.
func (t *Table) LimitUsage() []limits.Usage {
	t.mu.RLock()
	defer t.mu.RUnlock()
	const advice = "delete unused chunks, forget departed servers, or split the fleet between two clusters"
	index := limits.Group{Effect: "cache events are rejected", Advice: advice}
	tags := limits.Group{Effect: "chunks with new tags are not indexed", Advice: advice}
	return []limits.Usage{
		index.Usage("placements", "placements", t.live.keys, t.limits.keys),
		index.Usage("key_families", "combinations of model, tenant, tags and ranks",
			int64(t.live.families), int64(t.limits.families)),
		index.Usage("storage_backends", "storage backends", int64(t.live.holders), int64(t.limits.holders)),
		index.Usage("key_sizes", "distinct key sizes", int64(len(t.sizes.ids)), int64(t.limits.sizes)),
		index.Usage("name_bytes", "names in the index", int64(t.liveNameBytes), MaxNameBytes),
		tags.Usage("tag_bytes", "tag sets", int64(t.taggedFamilyBytes), maxTaggedFamilyBytes),
	}
}
