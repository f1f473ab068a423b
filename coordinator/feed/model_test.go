package feed

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// modelPart identifies one object group of one engine layout.
type modelPart struct {
	world, local, group int64
}

// expectedChunks is the reference model. It computes by brute force, from a snapshot, what the subscriber should
// know about the chunks that satisfy hasCompletePrefix.
func (f *fleet) expectedChunks() (out map[routers.ChunkID]routers.Chunk) {
	c := f.Capture()
	if c == nil {
		return nil
	}
	defer c.Release()
	w := c.FullState()
	registered, mounts := map[string]bool{}, map[string][]string{}
	for _, s := range w.Servers {
		registered[s.ID] = true
	}
	numWithL2 := 0
	for _, s := range w.Cursors {
		if len(s.Mounts) > 0 && registered[s.Instance] {
			numWithL2++
		}
		for _, m := range s.Mounts {
			if m.Shared && registered[s.Instance] {
				mounts[m.Backend] = append(mounts[m.Backend], s.Instance)
			}
		}
	}

	// ranks lists the ranks that each owner stores of each chunk and tier. layout lists all ranks of each model.
	type key struct {
		routers.ChunkID
		modelPart
		owner  string
		shared bool
		tier   chunks.Tier
	}
	ranks := map[key]map[int64]bool{}
	layout := map[string]map[modelPart]map[int64]bool{}
	var families []chunks.Family
	var holders []chunks.Holder
	var hidden []string
	for p := range c.Pages() {
		families, holders, hidden = append(families, p.Families...), append(holders, p.Holders...),
			append(hidden, p.Hidden...)
		hashes, held := p.Hashes, p.Held
		for _, r := range p.Rows {
			fam := families[r.Family]
			id := routers.ChunkID{Model: fam.Model, Salt: fam.Salt}
			part := modelPart{fam.Ranks >> 24, fam.Ranks >> 8 & 0xff, fam.Group}
			if layout[id.Model] == nil {
				layout[id.Model] = map[modelPart]map[int64]bool{}
			}
			if layout[id.Model][part] == nil {
				layout[id.Model][part] = map[int64]bool{}
			}
			id.Hash = string(hashes[:fam.Width])
			for _, h := range held[:r.Held] {
				by := holders[h.Holder]
				for i := range int64(16) {
					if h.Ranks&(1<<i) != 0 {
						layout[id.Model][part][fam.Ranks>>16&0xff+i] = true
					}
				}
				if slices.Contains(hidden, by.Instance) && by.Tier == chunks.L1 {
					continue
				}
				k := key{id, part, by.Instance, by.Shared, by.Tier}
				if by.Shared {
					k.owner = by.Backend
				}
				if ranks[k] == nil {
					ranks[k] = map[int64]bool{}
				}
				for i := range int64(16) {
					if h.Ranks&(1<<i) != 0 {
						ranks[k][fam.Ranks>>16&0xff+i] = true
					}
				}
			}
			hashes, held = hashes[fam.Width:], held[r.Held:]
		}
	}

	// completeGroups returns the groups of a chunk for which an owner stores all ranks in the given tiers.
	completeGroups := func(id routers.ChunkID, e modelPart, owner string, shared bool,
		in ...chunks.Tier) map[int64]bool {
		groups := map[int64]bool{}
		for part, all := range layout[id.Model] {
			if part.world != e.world || part.local != e.local {
				continue
			}
			groups[part.group] = true
			for rank := range all {
				if !slices.ContainsFunc(in, func(tier chunks.Tier) bool {
					return ranks[key{id, part, owner, shared, tier}][rank]
				}) {
					groups[part.group] = false
				}
			}
		}
		return groups
	}
	allPresent := func(groups map[int64]bool) bool {
		for _, present := range groups {
			if !present {
				return false
			}
		}
		return true
	}
	children := map[string][]string{}
	for hash, c := range f.contents {
		if f.hasCompletePrefix(hash) {
			children[c.parent] = append(children[c.parent], hash)
		}
	}
	// usableGroups returns the groups that are stored from a chunk up to a resume point.
	var usableGroups func(id routers.ChunkID, e modelPart, owner string, shared bool) map[int64]bool
	usableGroups = func(id routers.ChunkID, e modelPart, owner string, shared bool) map[int64]bool {
		stored, usable := completeGroups(id, e, owner, shared, chunks.L1, chunks.L2), map[int64]bool{}
		for group, present := range stored {
			usable[group] = present && allPresent(stored)
		}
		for _, hash := range children[id.Hash] {
			id.Hash = hash
			for group, present := range usableGroups(id, e, owner, shared) {
				usable[group] = usable[group] || present && stored[group]
			}
		}
		return usable
	}

	out = map[routers.ChunkID]routers.Chunk{}
	for k := range ranks {
		if _, done := out[k.ChunkID]; done || !f.hasCompletePrefix(k.Hash) {
			continue
		}
		tiers := map[string]routers.Tiers{}
		for e := range layout[k.Model] { // each engine layout
			if !slices.ContainsFunc(slices.Collect(maps.Keys(layout[k.Model])), func(p modelPart) bool {
				return p.world == e.world && p.local == e.local && layout[k.Model][p][0]
			}) {
				continue // no server stores rank 0
			}
			tiersOf := func(owner string, shared bool) (t routers.Tiers) {
				usable := usableGroups(k.ChunkID, e, owner, shared)
				in := func(tiers ...chunks.Tier) bool {
					groups := completeGroups(k.ChunkID, e, owner, shared, tiers...)
					if allPresent(completeGroups(k.ChunkID, e, owner, shared, chunks.L1, chunks.L2)) {
						return allPresent(groups)
					}
					for group := range groups {
						if groups[group] && usable[group] {
							return true
						}
					}
					return false
				}
				l1, l2, combined := in(chunks.L1), in(chunks.L2), in(chunks.L1, chunks.L2)
				if l1 {
					t |= routers.CPU
				}
				if l2 || combined && !l1 {
					t |= routers.Disk
				}
				return t
			}
			for server := range registered {
				tiers[server] |= tiersOf(server, false)
			}
			for pool, servers := range mounts {
				if t := tiersOf(pool, true); len(servers) < numWithL2 {
					for _, server := range servers {
						tiers[server] |= t
					}
				}
			}
		}
		chunk := routers.Chunk{ChunkID: k.ChunkID, Parent: f.contents[k.Hash].parent}
		chunk.Text.Packed, chunk.Text.Width = directory.PackTokens(nil, f.contents[k.Hash].tokens)
		for server, t := range tiers {
			if t != 0 {
				chunk.Copies = append(chunk.Copies, routers.Copy{Server: server, Tiers: t})
			}
		}
		slices.SortFunc(chunk.Copies, func(a, b routers.Copy) int { return cmp.Compare(a.Server, b.Server) })
		out[k.ChunkID] = chunk
	}
	for id, c := range out {
		if len(c.Copies) == 0 {
			delete(out, id)
		}
	}
	return out
}

// hasCompletePrefix reports whether the prefix store has a chunk and all of its ancestors.
func (f *fleet) hasCompletePrefix(hash string) bool {
	for ; hash != ""; hash = f.contents[hash].parent {
		if _, found := f.Prefixes().Lookup([]byte(hash)); !found {
			return false
		}
	}
	return true
}
