package feed

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// place of a chunk in an engine: which part of it a rank has.
type naivePart struct {
	world, local, group int64
}

// naive says in the simplest way what can be told of a fleet, from its snapshot: chunks that have
// a text, as all have that come before them. cut reports whether that is the case of one with a text.
func (f *fleet) naive() (out map[routers.ChunkID]routers.Chunk, cut func(hash string) bool) {
	c := f.Capture()
	if c == nil {
		return nil, func(string) bool { return false }
	}
	defer c.Release()
	w := c.Whole()
	texts := map[string]directory.Content{}
	for _, one := range f.taught {
		one.Packed, one.Width = directory.PackTokens(nil, one.Tokens)
		texts[string(one.Hash)] = one
	}
	for _, one := range append(w.Old, w.Young...) {
		texts[string(one.Hash)] = one
	}
	registered, mounts := map[string]bool{}, map[string][]string{}
	for _, s := range w.Servers {
		registered[s.ID] = true
	}
	stored := 0
	for _, s := range w.Cursors {
		if len(s.Mounts) > 0 && registered[s.Instance] {
			stored++
		}
		for _, m := range s.Mounts {
			if m.Shared && registered[s.Instance] {
				mounts[m.Backend] = append(mounts[m.Backend], s.Instance)
			}
		}
	}

	// Who has which ranks of which chunk, in which tier, and which ranks there are of a model at all.
	type key struct {
		routers.ChunkID
		naivePart
		owner  string
		shared bool
		tier   chunks.Tier
	}
	ranks := map[key]map[int64]bool{}
	layout := map[string]map[naivePart]map[int64]bool{}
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
			part := naivePart{fam.Ranks >> 24, fam.Ranks >> 8 & 0xff, fam.Group}
			if layout[id.Model] == nil {
				layout[id.Model] = map[naivePart]map[int64]bool{}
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

	// which groups an owner has whole of a chunk, by its ranks in some tiers.
	whole := func(id routers.ChunkID, e naivePart, owner string, shared bool, in ...chunks.Tier) map[int64]bool {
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
	all := func(groups map[int64]bool) bool {
		for _, there := range groups {
			if !there {
				return false
			}
		}
		return true
	}
	next := map[string][]string{}
	for hash, text := range texts {
		if parent, ok := f.parentOf(texts, text); ok {
			next[parent] = append(next[parent], hash)
		}
	}
	// which groups lead from a chunk to one that has them all.
	var lead func(id routers.ChunkID, e naivePart, owner string, shared bool) map[int64]bool
	lead = func(id routers.ChunkID, e naivePart, owner string, shared bool) map[int64]bool {
		here, on := whole(id, e, owner, shared, chunks.L1, chunks.L2), map[int64]bool{}
		for group, there := range here {
			on[group] = there && all(here)
		}
		for _, hash := range next[id.Hash] {
			id.Hash = hash
			for group, there := range lead(id, e, owner, shared) {
				on[group] = on[group] || there && here[group]
			}
		}
		return on
	}

	out = map[routers.ChunkID]routers.Chunk{}
	for k := range ranks {
		text, known := texts[k.Hash]
		if _, done := out[k.ChunkID]; done || !known {
			continue
		}
		parent, ok := f.parentOf(texts, text)
		if !ok {
			continue
		}
		tiers := map[string]routers.Tiers{}
		for e := range layout[k.Model] { // an engine of this kind
			if !slices.ContainsFunc(slices.Collect(maps.Keys(layout[k.Model])), func(p naivePart) bool {
				return p.world == e.world && p.local == e.local && layout[k.Model][p][0]
			}) {
				continue // nobody has rank 0
			}
			of := func(owner string, shared bool) (t routers.Tiers) {
				on := lead(k.ChunkID, e, owner, shared)
				in := func(tiers ...chunks.Tier) bool {
					groups := whole(k.ChunkID, e, owner, shared, tiers...)
					if all(whole(k.ChunkID, e, owner, shared, chunks.L1, chunks.L2)) {
						return all(groups)
					}
					for group := range groups {
						if groups[group] && on[group] {
							return true
						}
					}
					return false
				}
				l1, l2, any := in(chunks.L1), in(chunks.L2), in(chunks.L1, chunks.L2)
				if l1 {
					t |= routers.CPU
				}
				if l2 || any && !l1 {
					t |= routers.Disk
				}
				return t
			}
			for server := range registered {
				tiers[server] |= of(server, false)
			}
			for pool, servers := range mounts {
				if t := of(pool, true); len(servers) < stored {
					for _, server := range servers {
						tiers[server] |= t
					}
				}
			}
		}
		one := routers.Chunk{ChunkID: k.ChunkID, Parent: parent,
			Text: routers.Text{Packed: text.Packed, Width: text.Width}}
		for server, t := range tiers {
			if t != 0 {
				one.Copies = append(one.Copies, routers.Copy{Server: server, Tiers: t})
			}
		}
		slices.SortFunc(one.Copies, func(a, b routers.Copy) int { return cmp.Compare(a.Server, b.Server) })
		out[k.ChunkID] = one
	}
	for id, c := range out {
		if len(c.Copies) == 0 {
			delete(out, id)
		}
	}
	return out, func(hash string) bool {
		_, ok := f.parentOf(texts, texts[hash])
		return texts[hash].Hash != nil && !ok
	}
}

// parentOf returns the hash of the chunk before one, if all before it have texts.
func (f *fleet) parentOf(texts map[string]directory.Content, one directory.Content) (string, bool) {
	if one.Offset == 0 {
		return "", true
	}
	ids := routers.Text{Packed: one.Packed, Width: one.Width}.Append(nil)
	for hash, p := range texts {
		if p.Offset+int64(len(p.Packed)/p.Width) == one.Offset &&
			string(f.hasher.Next(nil, p.Hash, ids)) == string(one.Hash) {
			_, ok := f.parentOf(texts, p)
			return hash, ok
		}
	}
	return "", false
}
