package chunks

// usages calls do, under the lock, for what each holder keeps of each family that is visible. After
// some thousand it lets changes in, for which heartbeats may have to wait.
func (t *Table) usages(do func(*Holder, *Family, total)) {
	for i, all := 0, 1; i < all; {
		t.mu.RLock()
		all = len(t.holders.all)
		for read := 0; i < all && read < 4096; i++ {
			h := &t.holders.all[i].of
			read += 1 + len(h.usage)
			if !t.visible(uint32(i)) {
				continue
			}
			for family, u := range h.usage {
				do(h.Holder, &t.families.all[family].key, u.total)
			}
		}
		t.mu.RUnlock()
	}
}

// Usage returns what each holder keeps for each tenant, in no particular order.
func (t *Table) Usage() []Usage {
	type row struct {
		place
		salt string
	}
	t.mu.RLock()
	holders := len(t.holders.all)
	t.mu.RUnlock()
	all, rows := make([]Usage, 0, holders), make(map[row]int, holders)
	t.usages(func(h *Holder, f *Family, more total) {
		r := row{h.place(), f.Salt}
		i, known := rows[r]
		if !known {
			i, rows[r] = len(all), len(all)
			all = append(all, Usage{Holder: Holder{r.instance, 0, r.tier, r.backend, r.shared}, Salt: r.salt})
		}
		all[i].Keys += more.keys
		all[i].Bytes += more.bytes
	})
	return all
}

// FamilyUsage is what all holders keep of a family.
type FamilyUsage struct {
	Family
	Keys, Bytes int64 // a key counts once for each of its placements
}

// Families returns the families of which somebody has something, in no particular order.
func (t *Table) Families() []FamilyUsage {
	sums := map[Family]total{}
	t.usages(func(_ *Holder, f *Family, more total) {
		s := sums[*f]
		sums[*f] = total{s.keys + more.keys, s.bytes + more.bytes}
	})
	all := make([]FamilyUsage, 0, len(sums))
	for f, u := range sums {
		all = append(all, FamilyUsage{f, u.keys, u.bytes})
	}
	return all
}

// world returns how many ranks the engines have whose chunks these are.
func (f *Family) world() int64 { return f.Ranks >> 24 & 0xff }

// FamiliesIn returns the families of all chunks that an engine with this many ranks can use: any
// of its ranks, on however many machines they are, and any group.
func (t *Table) FamiliesIn(s Space, world int) (all []Family) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for f := range t.models[s.Model] {
		f.Salt, f.Tags = s.Salt, s.Tags
		if f.world() == int64(world) && t.families.all[t.families.of[f]].of.stored.keys > 0 {
			all = append(all, f)
		}
	}
	return all
}

// Spaces returns how many combinations of a space and a number of ranks have chunks.
func (t *Table) Spaces() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	type engines struct {
		Space
		world int64
	}
	all := map[engines]bool{}
	for i := range t.families.all {
		if f := &t.families.all[i]; f.of.stored.keys > 0 {
			all[engines{f.key.Space(), f.key.world()}] = true
		}
	}
	return len(all)
}

// MaxWeight is the most that Weight returns, 4 TiB: servers can report absurd sizes, and the weights of all pins have
// to fit into one number.
const MaxWeight = 1 << 42

// Weight returns how many bytes a rank's part of a chunk takes in L2, in all groups. Before it is there, that is what
// one copy in L1 takes, or else the average of what anybody stores of that model.
func (t *Table) Weight(k Key) (bytes int64) { return t.WeightOfVariants(k, []Tags{k.Tags}) }

// WeightOfVariants is like Weight, but adds up the key's sizes under each of the given tags instead of its own.
func (t *Table) WeightOfVariants(k Key, variants []Tags) (bytes int64) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	var average int64
	for _, k.Tags = range variants {
		stored, modelAverage := t.storedWeight(k)
		bytes = heavier(bytes, stored)
		average = max(average, modelAverage)
	}
	if bytes == 0 {
		return average
	}
	return bytes
}

// storedWeight returns the size of a key in all groups, or 0 if the key is not stored, and the model's average.
func (t *Table) storedWeight(k Key) (bytes, average int64) {
	f, rank := k.Family()
	for s, l := range t.models[f.Model] {
		f.Group = s.Group
		// What nobody stores any more may have a number here and none at another replica, and both must say the same.
		if n := t.families.of[f]; s != f.shape() || s.Group != 0 && t.families.all[n].of.stored.keys == 0 {
			continue
		}
		if l.stored.keys > 0 {
			average = heavier(average, l.stored.bytes/l.stored.keys)
		}
		bytes = heavier(bytes, t.weight(f, rank, k.Hash))
	}
	return bytes, average
}

func (t *Table) weight(f Family, rank int, hash []byte) (bytes int64) {
	r, anywhere := t.rowOf(f, hash), int64(0)
	if r == nil {
		return 0
	}
	for _, x := range t.rows.Records(r) {
		if x.Ranks()&(1<<rank) == 0 || t.marks[x.Holder()].dropped {
			continue
		}
		size := t.sizes.all[x.Size()].key
		if t.marks[x.Holder()].tier == L2 {
			bytes = heavier(bytes, size)
		}
		anywhere = max(anywhere, heavier(0, size))
	}
	if bytes == 0 {
		return anywhere
	}
	return bytes
}

// heavier adds to a weight. The sums of absurd sizes may have become negative.
func heavier(weight, more int64) int64 { return min(weight+min(max(more, 0), MaxWeight), MaxWeight) }
