package chunks

// Limits of a table. They are part of the state's rules, so they cannot differ between replicas.
// What was dropped does not count, whether it has been swept or not.
const (
	MaxHolders  = 1_000_000     // incarnations of holders with placements
	MaxFamilies = 1_000_000     // families with placements
	MaxSizes    = 20_000_000    // different sizes of placements
	MaxKeys     = 1_400_000_000 // placements
)

// maxTagged bounds what families with tags take: 256 bytes for each, and its tags. That is room for
// 200 000 with a tag as LMCache gives to LoRA adapters. Whoever proposes a Store asks Admits, so it
// is no part of the state's rules.
const (
	maxTagged  = 64 << 20
	taggedCost = 256
)

// Admits reports whether chunks of a family may be stored: it has no tags, has chunks already, or there
// is room for other tags.
func (t *Table) Admits(f *Family) bool {
	if f.Tags == "" {
		return true
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.tagged < maxTagged || t.families.of[*f] != 0
}

// noteTags counts a family that comes (more is 1) or goes (-1).
func (t *Table) noteTags(f *Family, more int) {
	if f.Tags != "" {
		t.tagged += more * (taggedCost + len(f.Tags))
	}
}

// counts are what there is of each.
type counts struct {
	holders, families, sizes int
	keys                     int64
}

var limits = counts{MaxHolders, MaxFamilies, MaxSizes, MaxKeys}

// Room reports whether a Store would stay within the limits. One Store may exceed those of sizes
// and keys, but none that comes after it.
func (t *Table) Room(h Holder, families []Family, runs []Run) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	most, holders := &t.limits, t.live.holders
	if len(t.holders.all[t.holders.of[h]].of.usage) == 0 {
		holders++
	}
	if holders > most.holders || t.live.keys >= most.keys ||
		len(t.sizes.of) >= most.sizes && t.liveSizes() >= most.sizes {
		return false
	}
	if t.live.families+len(families) <= most.families {
		return true // without a closer look, as nearly always
	}
	more := map[Family]bool{}
	for _, r := range runs {
		if f := families[r.Family]; t.families.all[t.families.of[f]].of.stored.keys == 0 {
			more[f] = true
		}
	}
	return t.live.families+len(more) <= most.families
}

// MaxNameBytes limits the names of all families and holders that have placements. It is part of the state's rules from
// format level 4 on.
const MaxNameBytes = 256 << 20

func (f *Family) nameBytes() int { return len(f.Model) + len(f.Salt) + len(f.Tags) }

func (h *Holder) nameBytes() int { return len(h.Instance) + len(h.Backend) }

// RoomForNames reports whether a Store would stay within MaxNameBytes. A Store that adds no family and no holder always
// has room.
func (t *Table) RoomForNames(h Holder, families []Family, runs []Run) bool {
	upperBound := h.nameBytes()
	for i := range families {
		upperBound += families[i].nameBytes()
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	if t.liveNameBytes+upperBound <= MaxNameBytes {
		return true
	}
	growth := 0
	if len(t.holders.all[t.holders.of[h]].of.usage) == 0 {
		growth = h.nameBytes()
	}
	counted := make([]bool, len(families))
	for _, r := range runs {
		f := &families[r.Family]
		if !counted[r.Family] && t.families.all[t.families.of[*f]].of.stored.keys == 0 {
			growth += f.nameBytes()
		}
		counted[r.Family] = true
	}
	return growth == 0 || t.liveNameBytes+growth <= MaxNameBytes
}

// liveSizes returns how many sizes placements have.
func (t *Table) liveSizes() (n int) {
	if t.dead == 0 && len(t.sizes.idle) == 0 { // else some may have no placement any more
		return len(t.sizes.of)
	}
	seen := make([]bool, len(t.sizes.all))
	for i := uint32(1); i < t.rows.End(); i++ {
		for _, x := range t.rows.Records(t.rows.At(i)) {
			if size := x.Size(); !t.marks[x.Holder()].dropped && !seen[size] {
				seen[size] = true
				n++
			}
		}
	}
	return n
}

// crowded reports whether what was dropped takes so many numbers that they could run out. There
// are at least three times as many as may be in use.
func (t *Table) crowded() bool {
	most := &t.limits
	return t.holders.taken() > 3*most.holders || t.sizes.taken() > 3*most.sizes || int64(t.rows.Len()) > 3*most.keys
}
