package chunks

import (
	"cmp"
	"math/bits"
	"slices"
)

// shape returns what families of a model have in common that differ in nothing but their space. There are few.
func (f *Family) shape() Family {
	return Family{Model: f.Model, Group: f.Group, Ranks: f.Ranks, Width: f.Width}
}

// layout is what is stored of a model's chunks in one shape, by all tenants and adapters together.
//
// Engines that have the same KV on several ranks store one of them, and nobody says so. So the ranks
// and groups that count are those of which there is anything. As that follows from what the table
// holds now, it is the same on all replicas, and forgets how engines stored before.
type layout struct {
	families int     // that have a number
	stored   total   // by all of them, as in familyInfo
	holders  [16]int // of each rank: how many holders have any of it, once for each family

	adapterKeys int64 // the part of stored.keys that belongs to LoRA adapters
}

// noteRanks notes that more records of a holder name these ranks, or fewer.
func (t *Table) noteRanks(l *layout, u *usage, ranks uint16, more int32) {
	for ; ranks != 0; ranks &= ranks - 1 {
		rank := bits.TrailingZeros16(ranks)
		if first := count(&u.ranks[rank], more); first != 0 && count(&l.holders[rank], first) != 0 {
			t.dimmed++
		}
	}
}

// join returns the layout that a new family belongs to.
func (t *Table) join(f *Family) *layout {
	all := t.models[f.Model]
	if all == nil {
		all = map[Family]*layout{}
		t.models[f.Model] = all
	}
	l := all[f.shape()]
	if l == nil {
		l = &layout{}
		all[f.shape()] = l
	}
	l.families++
	return l
}

// quit is the reverse of join.
func (t *Table) quit(f *Family, l *layout) {
	if l.families--; l.families > 0 {
		return
	}
	delete(t.models[f.Model], f.shape())
	if len(t.models[f.Model]) == 0 {
		delete(t.models, f.Model)
	}
}

// HasModel reports whether there are chunks of a model.
func (t *Table) HasModel(model string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, l := range t.models[model] { // what is gone may have one until it is swept
		if l.stored.keys > 0 {
			return true
		}
	}
	return false
}

// HasAdapterChunks reports whether any chunk of a model has the tag of a LoRA adapter.
func (t *Table) HasAdapterChunks(model string) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, l := range t.models[model] {
		if l.adapterKeys > 0 {
			return true
		}
	}
	return false
}

// HasSpace reports whether any chunk is stored with exactly the model, salt and tags of a space.
func (t *Table) HasSpace(s Space) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for f := range t.models[s.Model] {
		f.Salt, f.Tags = s.Salt, s.Tags
		if number := t.families.of[f]; number != 0 && t.families.all[number].of.stored.keys > 0 {
			return true
		}
	}
	return false
}

// GroupsOf returns the groups, besides 0, in which there may be chunks of a family's model,
// tenant and ranks, ascending. Most models have none.
func (t *Table) GroupsOf(f Family) (groups []int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for s := range t.models[f.Model] {
		if f.Group = s.Group; s.Group != 0 && s == f.shape() && t.families.of[f] != 0 {
			groups = append(groups, f.Group)
		}
	}
	slices.Sort(groups)
	return groups
}

// EnginesIn returns what each kind of engine stores of a model's chunks, if there are any from it: the
// ranks of each group. The families are those of a space, which may have none of them. The order is
// always the same.
func (t *Table) EnginesIn(s Space) [][]Part {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.engines(s)
}

// maxGroups is in how many groups the chunks of an engine may be. LMCache's have one for each kind of layer.
const maxGroups = 32

func (t *Table) engines(space Space) (all [][]Part) {
	var parts []Part
	for f, l := range t.models[space.Model] {
		f.Salt, f.Tags = space.Salt, space.Tags
		p := Part{Family: f}
		for rank, holders := range l.holders {
			if holders > 0 && packed(f.Ranks) {
				p.All |= 1 << rank
			}
		}
		if p.All != 0 {
			parts = append(parts, p)
		}
	}
	slices.SortFunc(parts, func(a, b Part) int {
		x, y := a.engine(), b.engine()
		return cmp.Or(slices.Compare(x[:], y[:]), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Ranks, b.Ranks))
	})
	for len(parts) > 0 {
		n, groups, first := 0, 0, false
		for ; n < len(parts) && parts[n].engine() == parts[0].engine(); n++ {
			if n == 0 || parts[n].Group != parts[n-1].Group {
				groups++
			}
			first = first || parts[n].Ranks>>16&0xff == 0 && parts[n].All&1 != 0
		}
		if first && groups <= maxGroups { // rank 0 always stores something
			all = append(all, parts[:n:n])
		}
		parts = parts[n:]
	}
	return all
}

// engine returns what families have in common that engines of one kind store: the numbers of ranks, of all and on one
// machine, and the width of hashes.
func (f *Family) engine() [2]int64 { return [2]int64{f.Ranks &^ 0xff00ff, int64(f.Width)} }

// packed reports whether a kv_rank follows LMCache's packing of four numbers: world size, rank, ranks
// on this machine, and rank on this machine.
func packed(kvRank int64) bool {
	world, rank, local := kvRank>>24, kvRank>>16&0xff, kvRank>>8&0xff
	return kvRank >= 0 && world <= 0xff && rank < world && local > 0 && kvRank&0xff == rank%local
}

// SplitRank returns the first rank of the group of 16 to which a kv_rank belongs, and its place
// there. One that does not follow LMCache's packing is a group of its own.
func SplitRank(kvRank int64) (first int64, place int) {
	if !packed(kvRank) {
		return kvRank, 0
	}
	rank, local := kvRank>>16&0xff, kvRank>>8&0xff
	return kvRank&^0xff00ff | (rank&^15)<<16 | (rank&^15)%local, int(rank % 16)
}

// JoinRank is the reverse of SplitRank.
func JoinRank(first int64, place int) int64 {
	if place == 0 {
		return first
	}
	rank, local := first>>16&0xff+int64(place), first>>8&0xff
	return first&^0xff00ff | rank<<16 | rank%max(local, 1)
}

// KVRank returns the kv_rank that LMCache gives to a rank of an engine on one machine.
func KVRank(world, rank int) int64 {
	w, r := int64(world), int64(rank)
	return w<<24 | r<<16 | w<<8 | r
}

// ranks returns which of 16 ranks a family can have: none if SplitRank never gives its first one.
func (f *Family) ranks() (all uint16) {
	for place := range 16 {
		if first, at := SplitRank(JoinRank(f.Ranks, place)); first == f.Ranks && at == place {
			all |= 1 << place
		}
	}
	return all
}

// Part is up to 16 ranks of an engine.
type Part struct {
	Family
	All uint16 // its ranks, as in a Run
}

// World returns what an engine with this many ranks on one machine stores of each chunk, in the
// order of its ranks: Family without Ranks says the rest.
func World(f Family, ranks int) (parts []Part) {
	for rank := range ranks {
		first, place := SplitRank(KVRank(ranks, rank))
		if place == 0 {
			f.Ranks = first
			parts = append(parts, Part{Family: f})
		}
		parts[len(parts)-1].All |= 1 << place
	}
	return parts
}
