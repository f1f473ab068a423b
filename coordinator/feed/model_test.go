package feed

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// This file has the reference model, which computes by brute force what a subscriber of the feed should know.

// engineLayout is the number of an engine's ranks, in total and on each node.
type engineLayout struct{ worldSize, localSize int64 }

// modelPart identifies one object group of one engine layout.
type modelPart struct {
	engine engineLayout
	group  int64
}

// owner is a server or a shared pool.
type owner struct {
	name   string // a server's ID, or a pool's backend
	shared bool
}

// storedPart identifies what one owner stores of one part of a chunk, in one tier.
type storedPart struct {
	chunk routers.ChunkID
	part  modelPart
	owner owner
	tier  chunks.Tier
}

type rankSet map[int64]bool

// groupSet has an element for each object group of an engine layout.
type groupSet map[int64]bool

func (s groupSet) all() bool { return !slices.Contains(slices.Collect(maps.Values(s)), false) }

// referenceModel is the contents of a snapshot in a form that is easy to search.
type referenceModel struct {
	registered map[string]bool                  // by server ID
	mounts     map[string][]string              // shared pool -> the registered servers that mount it
	numWithL2  int                              // the number of registered servers that mount any pool
	stored     map[storedPart]rankSet           // the ranks that are stored and not hidden
	allRanks   map[string]map[modelPart]rankSet // model -> the ranks that anyone stores of any chunk
	children   map[string][]string              // chunk hash -> the hashes of its children
}

// expectedChunks returns what a subscriber should know about the chunks that satisfy hasCompletePrefix.
func (f *fleet) expectedChunks() map[routers.ChunkID]routers.Chunk {
	snapshot := f.Capture()
	if snapshot == nil {
		return nil
	}
	defer snapshot.Release()
	m := &referenceModel{
		registered: map[string]bool{},
		mounts:     map[string][]string{},
		stored:     map[storedPart]rankSet{},
		allRanks:   map[string]map[modelPart]rankSet{},
		children:   map[string][]string{},
	}
	m.readServers(snapshot)
	m.readPlacements(snapshot)
	for hash, c := range f.contents {
		if f.hasCompletePrefix(hash) {
			m.children[c.parent] = append(m.children[c.parent], hash)
		}
	}

	storedChunks := map[routers.ChunkID]bool{}
	for s := range m.stored {
		storedChunks[s.chunk] = true
	}
	expected := map[routers.ChunkID]routers.Chunk{}
	for id := range storedChunks {
		if !f.hasCompletePrefix(id.Hash) {
			continue
		}
		chunk := routers.Chunk{ChunkID: id, Parent: f.contents[id.Hash].parent, Copies: m.copies(id)}
		chunk.Tokens.Packed, chunk.Tokens.Width = directory.PackTokens(nil, f.contents[id.Hash].tokens)
		if len(chunk.Copies) > 0 {
			expected[id] = chunk
		}
	}
	return expected
}

// readServers records the registered servers and the pools that they mount.
func (m *referenceModel) readServers(snapshot *directory.Captured) {
	state := snapshot.FullState()
	for _, s := range state.Servers {
		m.registered[s.ID] = true
	}
	for _, s := range state.Cursors {
		if !m.registered[s.Instance] || len(s.Mounts) == 0 {
			continue
		}
		m.numWithL2++
		for _, mount := range s.Mounts {
			if mount.Shared {
				m.mounts[mount.Backend] = append(m.mounts[mount.Backend], s.Instance)
			}
		}
	}
}

// readPlacements fills in stored and allRanks. See chunks.Page for the format that it reads.
func (m *referenceModel) readPlacements(snapshot *directory.Captured) {
	var families []chunks.Family
	var holders []chunks.Holder
	var hidden []string
	for page := range snapshot.Pages() {
		families = append(families, page.Families...)
		holders = append(holders, page.Holders...)
		hidden = append(hidden, page.Hidden...)
		hashes := page.Hashes
		records := page.Held
		for _, row := range page.Rows {
			family := families[row.Family]
			id := routers.ChunkID{Model: family.Model, Salt: family.Salt, Hash: string(hashes[:family.Width])}
			for _, record := range records[:row.Held] {
				holder := holders[record.Holder]
				part, ranks := unpackRanks(family, record.Ranks)
				if m.allRanks[id.Model] == nil {
					m.allRanks[id.Model] = map[modelPart]rankSet{}
				}
				addRanks(m.allRanks[id.Model], part, ranks)
				if holder.Tier == chunks.L1 && slices.Contains(hidden, holder.Instance) {
					continue
				}
				addRanks(m.stored, storedPart{chunk: id, part: part, owner: ownerOf(holder), tier: holder.Tier}, ranks)
			}
			hashes = hashes[family.Width:]
			records = records[row.Held:]
		}
	}
}

// unpackRanks returns the part that a key family belongs to, and the ranks that a rank mask selects in it.
func unpackRanks(family chunks.Family, mask uint16) (modelPart, rankSet) {
	// From the highest byte down, a kv_rank has the world size, the rank, the local size and the local rank.
	engine := engineLayout{worldSize: family.Ranks >> 24, localSize: family.Ranks >> 8 & 0xff}
	firstRank := family.Ranks >> 16 & 0xff
	ranks := rankSet{}
	for bit := range int64(16) {
		if mask&(1<<bit) != 0 {
			ranks[firstRank+bit] = true
		}
	}
	return modelPart{engine: engine, group: family.Group}, ranks
}

func addRanks[K comparable](sets map[K]rankSet, key K, ranks rankSet) {
	if sets[key] == nil {
		sets[key] = rankSet{}
	}
	maps.Copy(sets[key], ranks)
}

func ownerOf(h chunks.Holder) owner {
	if h.Shared {
		return owner{name: h.Backend, shared: true}
	}
	return owner{name: h.Instance}
}

// copies returns the servers that should be published for a chunk, sorted by ID.
func (m *referenceModel) copies(id routers.ChunkID) (copies []routers.Copy) {
	tiers := map[string]routers.Tiers{}
	for part, ranks := range m.allRanks[id.Model] {
		if !ranks[0] { // An engine layout counts only if rank 0 of one of its groups is stored.
			continue
		}
		for server := range m.registered {
			tiers[server] |= m.tiers(id, part.engine, owner{name: server})
		}
		for pool, servers := range m.mounts {
			if len(servers) >= m.numWithL2 { // A pool that all servers with L2 mount is not published.
				continue
			}
			inPool := m.tiers(id, part.engine, owner{name: pool, shared: true})
			for _, server := range servers {
				tiers[server] |= inPool
			}
		}
	}
	for _, server := range slices.Sorted(maps.Keys(tiers)) {
		if tiers[server] != 0 {
			copies = append(copies, routers.Copy{Server: server, Tiers: tiers[server]})
		}
	}
	return copies
}

// tiers returns the tiers in which an owner offers a chunk to engines of one layout.
func (m *referenceModel) tiers(id routers.ChunkID, e engineLayout, o owner) (tiers routers.Tiers) {
	isResumePoint := m.completeGroups(id, e, o, chunks.L1, chunks.L2).all()
	usable := m.usableGroups(id, e, o)
	offeredIn := func(in ...chunks.Tier) bool {
		complete := m.completeGroups(id, e, o, in...)
		if isResumePoint {
			return complete.all()
		}
		for group := range complete {
			if complete[group] && usable[group] {
				return true
			}
		}
		return false
	}
	inL1 := offeredIn(chunks.L1)
	if inL1 {
		tiers |= routers.CPU
	}
	// A chunk that is split between L1 and L2 counts as being on disk.
	if offeredIn(chunks.L2) || !inL1 && offeredIn(chunks.L1, chunks.L2) {
		tiers |= routers.Disk
	}
	return tiers
}

// completeGroups reports for each group of a chunk whether an owner stores all of its ranks in the given tiers.
func (m *referenceModel) completeGroups(id routers.ChunkID, e engineLayout, o owner, in ...chunks.Tier) groupSet {
	groups := groupSet{}
	for part, ranks := range m.allRanks[id.Model] {
		if part.engine != e {
			continue
		}
		groups[part.group] = true
		for rank := range ranks {
			hasRank := func(tier chunks.Tier) bool {
				return m.stored[storedPart{chunk: id, part: part, owner: o, tier: tier}][rank]
			}
			if !slices.ContainsFunc(in, hasRank) {
				groups[part.group] = false
			}
		}
	}
	return groups
}

// usableGroups reports for each group whether an owner stores it from a chunk up to a resume point, which is a chunk
// whose groups are all complete.
func (m *referenceModel) usableGroups(id routers.ChunkID, e engineLayout, o owner) groupSet {
	complete := m.completeGroups(id, e, o, chunks.L1, chunks.L2)
	if complete.all() {
		return complete
	}
	usable := groupSet{}
	for _, hash := range m.children[id.Hash] {
		child := id
		child.Hash = hash
		for group, usableInChild := range m.usableGroups(child, e, o) {
			usable[group] = usable[group] || usableInChild && complete[group]
		}
	}
	return usable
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
