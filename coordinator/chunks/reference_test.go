package chunks

import (
	"cmp"
	"iter"
	"maps"
	"math"
	"slices"
	"strings"
)

// referenceTable is a slow and simple implementation of Table, made of plain maps, against which the tests check the
// real one. Each exported method has the contract of the Table method with the same name.
type referenceTable struct {
	chunks      map[referenceKey]*referenceChunk
	hidden      map[string]bool // IDs of the hidden servers
	lruClock    uint64
	nowMinute   int64 // current Unix minute, or 0 if unknown
	firstMinute int64 // first known Unix minute, or 0
}

// referenceKey identifies one chunk in one key family, like a row of the real table.
type referenceKey struct {
	hash string
	Family
}

// referenceChunk is the state of one chunk in a referenceTable.
type referenceChunk struct {
	ranks      [ranksPerFamily]placementSet // indexed by rank index
	accesses   uint64
	lastUsed   uint64 // LRU clock value at the last use in L2
	lastMinute int64  // Unix minute of the last use in any tier, or 0 if unknown
}

// placementSet holds the placements of one key, at most one per storage.
type placementSet map[storageKey]Placement

// newReferenceTable returns an empty reference table.
func newReferenceTable() *referenceTable {
	return &referenceTable{chunks: map[referenceKey]*referenceChunk{}, hidden: map[string]bool{}}
}

// clone returns a deep copy of the reference table.
func (t *referenceTable) clone() *referenceTable {
	clone := *t
	clone.hidden = maps.Clone(t.hidden)
	clone.chunks = map[referenceKey]*referenceChunk{}
	for key, chunk := range t.chunks {
		copied := *chunk
		for rank := range copied.ranks {
			copied.ranks[rank] = maps.Clone(chunk.ranks[rank])
		}
		clone.chunks[key] = &copied
	}
	return &clone
}

// referenceKeyOf returns the chunk that contains a key, and the key's rank index.
func referenceKeyOf(k Key) (referenceKey, int) {
	firstRank, rank := SplitRank(k.Rank)
	family := Family{Model: k.Model, Salt: k.Salt, Group: k.Group, Ranks: firstRank, Width: len(k.Hash), Tags: k.Tags}
	return referenceKey{hash: string(k.Hash), Family: family}, rank
}

// forEachRunChunk calls visit for each chunk of the runs, with the run's ranks that are valid in the chunk's family.
func forEachRunChunk(families []Family, runs []Run, visit func(key referenceKey, ranks uint16, run Run)) {
	for _, run := range runs {
		family := families[run.Family]
		ranks := run.Ranks & family.validRanks()
		for hashes := run.Hashes; len(hashes) > 0 && ranks != 0; hashes = hashes[family.Width:] {
			visit(referenceKey{hash: string(hashes[:family.Width]), Family: family}, ranks, run)
		}
	}
}

// rankIndexes yields the index of each bit that is set in a rank mask.
func rankIndexes(ranks uint16) iter.Seq[int] {
	return func(yield func(int) bool) {
		for rank := range ranksPerFamily {
			if ranks&(1<<rank) != 0 && !yield(rank) {
				return
			}
		}
	}
}

func (t *referenceTable) SetMinute(now int64) {
	t.nowMinute = now
	t.firstMinute = cmp.Or(t.firstMinute, now)
}

// markUsed updates a chunk's times of last use for a store or a read in a tier.
func (t *referenceTable) markUsed(chunk *referenceChunk, tier Tier) {
	chunk.lastMinute = cmp.Or(t.nowMinute, chunk.lastMinute)
	if tier == L2 {
		t.lruClock++
		chunk.lastUsed = t.lruClock
	}
}

func (t *referenceTable) Store(h Holder, families []Family, runs []Run) {
	forEachRunChunk(families, runs, func(key referenceKey, ranks uint16, run Run) {
		chunk := t.chunks[key]
		if chunk == nil {
			chunk = &referenceChunk{}
			t.chunks[key] = chunk
		}
		var fallbackSize int64
		if run.Size == SizeKept {
			fallbackSize = t.fallbackSize(key)
		}
		for rank := range rankIndexes(ranks) {
			if chunk.ranks[rank] == nil {
				chunk.ranks[rank] = placementSet{}
			}
			size := run.Size
			if size == SizeKept {
				size = cmp.Or(chunk.ranks[rank][h.storageKey()].Size, fallbackSize)
			}
			chunk.ranks[rank][h.storageKey()] = Placement{Holder: h, Size: size}
		}
		t.markUsed(chunk, h.Tier)
	})
}

// fallbackSize returns the size of a SizeKept store that replaces no placement: the largest size among the chunk's
// placements, or else the average size in its family.
func (t *referenceTable) fallbackSize(key referenceKey) int64 {
	var largest, familyKeys, familyBytes int64
	for otherKey, chunk := range t.chunks {
		for _, placements := range chunk.ranks {
			for _, p := range placements {
				if otherKey == key {
					largest = max(largest, p.Size)
				}
				if otherKey.Family == key.Family {
					familyKeys++
					familyBytes += p.Size
				}
			}
		}
	}
	if largest == 0 && familyKeys > 0 {
		return familyBytes / familyKeys
	}
	return largest
}

func (t *referenceTable) Delete(h Holder, families []Family, runs []Run) {
	forEachRunChunk(families, runs, func(key referenceKey, ranks uint16, _ Run) {
		chunk := t.chunks[key]
		if chunk == nil {
			return
		}
		for rank := range rankIndexes(ranks) {
			delete(chunk.ranks[rank], h.storageKey())
		}
		t.removeIfEmpty(key)
	})
}

// removeIfEmpty deletes a chunk that has no placements left, along with its access count and times of last use.
func (t *referenceTable) removeIfEmpty(key referenceKey) {
	for _, placements := range t.chunks[key].ranks {
		if len(placements) > 0 {
			return
		}
	}
	delete(t.chunks, key)
}

func (t *referenceTable) Access(tier Tier, families []Family, runs []Run) {
	forEachRunChunk(families, runs, func(key referenceKey, ranks uint16, run Run) {
		chunk := t.chunks[key]
		if chunk == nil {
			return
		}
		numVisibleRanks := 0
		wasRead := false
		for rank, placements := range chunk.ranks {
			if len(t.visible(placements, Filter{})) == 0 {
				continue
			}
			numVisibleRanks++
			if ranks&(1<<rank) == 0 {
				continue
			}
			wasRead = true
			if numVisibleRanks == 1 { // Only the reads of the lowest visible rank are counted.
				chunk.accesses = min(chunk.accesses+uint64(run.Times), math.MaxUint32)
			}
		}
		if wasRead {
			t.markUsed(chunk, tier)
		}
	})
}

func (t *referenceTable) Hide(instance string) { t.hidden[instance] = true }

func (t *referenceTable) Show(instance string) { delete(t.hidden, instance) }

func (t *referenceTable) Drop(instance string) { t.removeServer(instance, false) }

func (t *referenceTable) Forget(instance string) { t.removeServer(instance, true) }

// removeServer deletes a server's L1 placements, and its private L2 placements too if includeL2 is true.
func (t *referenceTable) removeServer(instance string, includeL2 bool) {
	delete(t.hidden, instance)
	for key, chunk := range t.chunks {
		for _, placements := range chunk.ranks {
			maps.DeleteFunc(placements, func(storage storageKey, _ Placement) bool {
				return (storage.tier == L1 || includeL2) && !storage.shared && storage.instance == instance
			})
		}
		t.removeIfEmpty(key)
	}
}

// visible returns the placements of a key that are not hidden and that match the filter, sorted by holder.
func (t *referenceTable) visible(placements placementSet, f Filter) (result []Placement) {
	for _, p := range placements {
		isHidden := p.Tier == L1 && !p.Shared && t.hidden[p.Instance]
		isFilteredOut := f.Tier != 0 && p.Tier != f.Tier ||
			f.Instance != "" && p.Instance != f.Instance ||
			f.Backend != "" && p.Backend != f.Backend
		if !isHidden && !isFilteredOut {
			result = append(result, p)
		}
	}
	slices.SortFunc(result, func(a, b Placement) int { return a.Holder.compare(&b.Holder) })
	return result
}

// entry returns one rank of a stored chunk, with its visible placements that match the filter.
func (t *referenceTable) entry(key referenceKey, rank int, f Filter) Entry {
	chunk := t.chunks[key]
	return Entry{
		Hash: []byte(key.hash), Model: key.Model, Salt: key.Salt,
		Rank: JoinRank(key.Ranks, rank), Group: key.Group, Tags: key.Tags,
		Placements: t.visible(chunk.ranks[rank], f),
		Accesses:   chunk.accesses,
	}
}

func (t *referenceTable) Find(k Key, entry *Entry) bool {
	key, rank := referenceKeyOf(k)
	if t.chunks[key] == nil {
		return false
	}
	*entry = t.entry(key, rank, Filter{})
	return len(entry.Placements) > 0
}

func (t *referenceTable) MayContain(hash []byte) bool {
	for key, chunk := range t.chunks {
		if key.hash != string(hash) {
			continue
		}
		for _, placements := range chunk.ranks {
			if len(t.visible(placements, Filter{})) > 0 {
				return true
			}
		}
	}
	return false
}

func (t *referenceTable) Groups(k Key) (groups []int64) {
	want, rank := referenceKeyOf(k)
	for key, chunk := range t.chunks {
		want.Group = key.Group
		if key == want && key.Group != 0 && len(t.visible(chunk.ranks[rank], Filter{})) > 0 {
			groups = append(groups, key.Group)
		}
	}
	slices.Sort(groups)
	return groups
}

func (t *referenceTable) Lookup(f Family, hashes []byte, result *Found) {
	result.Chunks = nil
	for ; len(hashes) >= f.Width && f.Width > 0; hashes = hashes[f.Width:] {
		result.Chunks = append(result.Chunks, t.lookupChunk(referenceKey{hash: string(hashes[:f.Width]), Family: f}))
	}
}

// lookupChunk merges the visible placements of a chunk's ranks into one Copy for each holder and size.
func (t *referenceTable) lookupChunk(key referenceKey) (result Chunk) {
	chunk := t.chunks[key]
	if chunk == nil {
		return result
	}
	for rank, placements := range chunk.ranks {
		for _, p := range t.visible(placements, Filter{}) {
			result.Accesses[rank] = chunk.accesses
			i := slices.IndexFunc(result.Copies, func(c Copy) bool { return *c.Holder == p.Holder && c.Size == p.Size })
			if i < 0 {
				i = len(result.Copies)
				result.Copies = append(result.Copies, Copy{Holder: &p.Holder, Size: p.Size})
			}
			result.Copies[i].Ranks |= 1 << rank
		}
	}
	slices.SortFunc(result.Copies, func(a, b Copy) int {
		return cmp.Or(a.Holder.compare(b.Holder), cmp.Compare(a.Ranks, b.Ranks))
	})
	return result
}

// Match supports only layouts with a single object group. prefix_test.go has a reference for several groups.
func (t *referenceTable) Match(layout []RankSet, hashes []byte) (result []Prefix) {
	if len(layout) == 0 || layout[0].Width <= 0 {
		return nil
	}
	found := make([]Found, len(layout))
	for i, set := range layout {
		t.Lookup(set.Family, hashes, &found[i])
	}
	prefixes := map[storageKey]*Prefix{} // by owner
	for chunk := range len(hashes) / layout[0].Width {
		heldRanks := map[storageKey][][numTierSlots]uint16{} // owner -> index in layout -> tier -> rank mask
		for i := range layout {
			for _, c := range found[i].Chunks[chunk].Copies {
				owner := storageKey{instance: c.Instance}
				if c.Shared {
					owner = storageKey{backend: c.Backend}
				}
				if heldRanks[owner] == nil {
					heldRanks[owner] = make([][numTierSlots]uint16, len(layout))
				}
				heldRanks[owner][i][anyTier] |= c.Ranks
				heldRanks[owner][i][c.Tier] |= c.Ranks
			}
		}
		for owner, held := range heldRanks {
			if chunk == 0 {
				prefixes[owner] = &Prefix{Instance: owner.instance, Backend: owner.backend}
			}
			prefix := prefixes[owner]
			if prefix == nil {
				continue
			}
			for tier, length := range []*int{anyTier: &prefix.Chunks, L1: &prefix.L1, L2: &prefix.L2} {
				hasAllRanks := true
				for i, set := range layout {
					hasAllRanks = hasAllRanks && held[i][tier]&set.All == set.All
				}
				if *length == chunk && hasAllRanks {
					*length++
				}
			}
		}
	}
	for _, prefix := range prefixes {
		if prefix.Chunks > 0 {
			result = append(result, *prefix)
		}
	}
	slices.SortFunc(result, compareLongestFirst)
	return result
}

// compareLongestFirst is the order of the results of Table.Usable: by descending length, instance and backend.
func compareLongestFirst(a, b Prefix) int {
	return cmp.Or(
		cmp.Compare(b.Chunks, a.Chunks),
		strings.Compare(a.Instance, b.Instance),
		strings.Compare(a.Backend, b.Backend),
	)
}

// sortedEntries returns all keys with a visible placement that matches the filter, in the order of Table.List.
func (t *referenceTable) sortedEntries(f Filter) (entries []Entry) {
	for key := range t.chunks {
		for rank := range ranksPerFamily {
			if entry := t.entry(key, rank, f); len(entry.Placements) > 0 {
				entries = append(entries, entry)
			}
		}
	}
	slices.SortFunc(entries, func(a, b Entry) int {
		return cmp.Or(
			strings.Compare(string(a.Hash), string(b.Hash)),
			strings.Compare(a.Model, b.Model),
			strings.Compare(a.Salt, b.Salt),
			cmp.Compare(a.Rank, b.Rank),
			cmp.Compare(a.Group, b.Group),
			cmp.Compare(a.Tags, b.Tags),
		)
	})
	return entries
}

func (t *referenceTable) List(f Filter, offset, limit int) (total int, page []Entry) {
	entries := t.sortedEntries(f)
	page = entries[min(offset, len(entries)):]
	return len(entries), page[:min(limit, len(page))]
}

func (t *referenceTable) Keys() int64 { return int64(len(t.sortedEntries(Filter{}))) }

func (t *referenceTable) Usage() []Usage {
	type storageAndTenant struct {
		storage storageKey
		salt    string
	}
	sums := map[storageAndTenant]Usage{}
	for key, chunk := range t.chunks {
		for _, placements := range chunk.ranks {
			for _, p := range t.visible(placements, Filter{}) {
				group := storageAndTenant{storage: p.storageKey(), salt: key.Salt}
				holder := Holder{Instance: group.storage.instance, Tier: p.Tier, Backend: p.Backend, Shared: p.Shared}
				sums[group] = Usage{
					Holder: holder,
					Salt:   key.Salt,
					Keys:   sums[group].Keys + 1,
					Bytes:  sums[group].Bytes + p.Size,
				}
			}
		}
	}
	return slices.Collect(maps.Values(sums))
}

func (t *referenceTable) Footprints(servers map[string]bool, nowMinute, windowMinutes int64) map[string]Footprint {
	footprints := map[string]Footprint{}
	for instance := range servers {
		var footprint Footprint
		for _, chunk := range t.chunks {
			if t.firstMinute > 0 && nowMinute-cmp.Or(chunk.lastMinute, t.firstMinute) > windowMinutes {
				continue
			}
			for tier := range footprint {
				inChunk := t.chunkFootprint(chunk, instance, Tier(tier), servers)
				footprint[tier].Used += inChunk.Used
				footprint[tier].Only += inChunk.Only
			}
		}
		footprints[instance] = footprint
	}
	return footprints
}

// chunkFootprint returns a server's footprint in one chunk and tier, which may be anyTier. Each key that the server
// holds counts with the largest size among them. A key is unique if no pool and no other of the servers holds it.
func (t *referenceTable) chunkFootprint(
	chunk *referenceChunk, instance string, tier Tier, servers map[string]bool,
) TierFootprint {
	var largestSize, keys, uniqueKeys int64
	for _, placements := range chunk.ranks {
		var isHeld, isHeldElsewhere bool
		for _, p := range t.visible(placements, Filter{}) {
			switch {
			case p.Shared || p.Instance != instance && servers[p.Instance]:
				isHeldElsewhere = true
			case p.Instance == instance && (tier == anyTier || p.Tier == tier):
				isHeld = true
				largestSize = max(largestSize, p.Size)
			}
		}
		if isHeld {
			keys++
		}
		if isHeld && !isHeldElsewhere {
			uniqueKeys++
		}
	}
	return TierFootprint{Used: keys * largestSize, Only: uniqueKeys * largestSize}
}
