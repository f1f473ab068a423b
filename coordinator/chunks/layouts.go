package chunks

import (
	"cmp"
	"slices"
)

// An engine layout lists the object groups and ranks that one kind of engine stores for each chunk. Engines do not
// report their layout, and it does not follow from the world size: if several ranks have the same KV cache, only one
// of them stores it. The table therefore infers the layouts of a model from the groups and ranks that currently have
// placements. The inferred layouts are the same on all replicas, and an obsolete layout disappears with its last chunk.

// RankSet is one element of an engine layout: a key family, with the ranks that the engine stores in that family. A
// layout has one RankSet for each object group and block of 16 ranks, sorted by group.
type RankSet struct {
	Family
	All uint16 // mask of the ranks that must all be present for a chunk to be usable, as in Run.Ranks
}

// SingleNodeLayout returns the layout of a single-node engine that stores every one of its ranks: one RankSet for each
// block of 16 ranks, in rank order. f supplies all fields of the families except Ranks.
func SingleNodeLayout(f Family, worldSize int) (layout []RankSet) {
	for rank := range worldSize {
		first, index := SplitRank(KVRank(worldSize, rank))
		if index == 0 {
			f.Ranks = first
			layout = append(layout, RankSet{Family: f})
		}
		layout[len(layout)-1].All |= 1 << index
	}
	return layout
}

// shape returns the family without its tenant and tags. A model has few shapes, however many tenants and LoRA adapters
// use it.
func (f *Family) shape() Family {
	return Family{Model: f.Model, Group: f.Group, Ranks: f.Ranks, Width: f.Width}
}

// shapeStats holds the combined totals of all key families that differ only in tenant and tags (see Family.shape).
type shapeStats struct {
	families int    // number of interned families; serves as the reference count
	stored   totals // placements in those families, including hidden ones
	// holdersByRank maps a rank index to the number of (holder, family) pairs that have placements of that rank. A rank
	// belongs to the engine layout while its count is positive.
	holdersByRank [ranksPerFamily]int

	adapterKeys int64 // the part of stored.keys that belongs to LoRA adapters
}

// acquireShape returns the totals of a newly interned family's shape, creates them if necessary, and increments their
// reference count.
func (t *Table) acquireShape(f *Family) *shapeStats {
	shapes := t.shapesByModel[f.Model]
	if shapes == nil {
		shapes = map[Family]*shapeStats{}
		t.shapesByModel[f.Model] = shapes
	}
	stats := shapes[f.shape()]
	if stats == nil {
		stats = &shapeStats{}
		shapes[f.shape()] = stats
	}
	stats.families++
	return stats
}

// releaseShape releases a family's reference from acquireShape, and deletes the shape with its last reference.
func (t *Table) releaseShape(f *Family, stats *shapeStats) {
	stats.families--
	if stats.families > 0 {
		return
	}
	delete(t.shapesByModel[f.Model], f.shape())
	if len(t.shapesByModel[f.Model]) == 0 {
		delete(t.shapesByModel, f.Model)
	}
}

// EnginesIn returns one engine layout for each kind of engine that has stored chunks of the model s.Model, in a
// deterministic order. Kinds of engines differ in world size, ranks per node or hash width.
//
// The layouts are inferred from the chunks of all tenants. Their families carry the tenant and the tags of s, and do
// not necessarily have placements.
func (t *Table) EnginesIn(s Namespace) [][]RankSet {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.inferLayouts(s)
}

// maxObjectGroups is the maximum number of object groups in an engine layout, which is the number of bits in a group
// mask. LMCache uses one group for each kind of layer.
const maxObjectGroups = 32

// inferLayouts returns the engine layouts of a namespace, as described at EnginesIn. The caller must hold t.mu.
func (t *Table) inferLayouts(s Namespace) (layouts [][]RankSet) {
	var sets []RankSet
	for family, stats := range t.shapesByModel[s.Model] {
		family.Salt = s.Salt
		family.Tags = s.Tags
		set := RankSet{Family: family}
		for rankIndex, holders := range stats.holdersByRank {
			if holders > 0 && isPackedRank(family.Ranks) {
				set.All |= 1 << rankIndex
			}
		}
		if set.All != 0 {
			sets = append(sets, set)
		}
	}
	slices.SortFunc(sets, func(a, b RankSet) int {
		kindA, kindB := a.engineKind(), b.engineKind()
		return cmp.Or(slices.Compare(kindA[:], kindB[:]), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Ranks, b.Ranks))
	})

	// Split the sorted sets into one layout per kind of engine.
	for len(sets) > 0 {
		end := 0
		numGroups := 0
		hasRankZero := false
		for ; end < len(sets) && sets[end].engineKind() == sets[0].engineKind(); end++ {
			if end == 0 || sets[end].Group != sets[end-1].Group {
				numGroups++
			}
			if sets[end].startsAtRankZero() && sets[end].All&1 != 0 {
				hasRankZero = true
			}
		}
		// Every engine stores rank 0, so a layout without it describes only the leftovers of unusable chunks.
		if hasRankZero && numGroups <= maxObjectGroups {
			layouts = append(layouts, sets[:end:end])
		}
		sets = sets[end:]
	}
	return layouts
}

// engineKind returns a value that is equal for all families that one kind of engine stores. Element 0 is the kv_rank
// reduced to the world size and the ranks per node, and element 1 is the hash width.
func (f *Family) engineKind() [2]int64 { return [2]int64{f.Ranks &^ rankFieldsMask, int64(f.Width)} }
