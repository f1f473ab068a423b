package feed

import (
	"hash/maphash"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/routers"
)

// anyTier is the index in chunks.Whole.Groups of the groups that are stored in L1 and L2 combined.
const anyTier = 0

// copyBuilder converts the holders of a chunk into the copies that routers are offered. Adjacent chunks of a
// prompt almost always have the same holders, so the builder caches its last result.
type copyBuilder struct {
	members *directory.Members
	seed    maphash.Seed
	holders []holder // added since the last build

	// The input and the result of the last build.
	lastHolders  []holder
	lastCopies   []routers.Copy
	lastChecksum uint64
}

// holder is a server or a shared pool that has a chunk.
type holder struct {
	name   string // server ID, or the backend of a shared pool
	shared bool
	tiers  routers.Tiers
}

func newCopyBuilder() *copyBuilder { return &copyBuilder{seed: maphash.MakeSeed()} }

// setMembers sets the fleet's membership and invalidates the cached result.
func (b *copyBuilder) setMembers(members *directory.Members) {
	*b = copyBuilder{members: members, seed: b.seed}
}

// add adds a holder of the current chunk. A holder that has all groups counts in the tiers that have all groups.
// Any other holder counts in the tiers that have one of its usable groups (see hybridIndex). A chunk that is
// complete only in L1 and L2 combined counts as Disk.
func (b *copyBuilder) add(h *chunks.Whole, allGroups, usableGroups uint32) {
	isIn := func(tier chunks.Tier) bool {
		if h.Groups[anyTier] == allGroups {
			return h.Groups[tier] == allGroups
		}
		return h.Groups[tier]&usableGroups != 0
	}
	tiers := routers.Disk
	if !h.Shared && isIn(chunks.L1) {
		tiers = routers.CPU
		if isIn(chunks.L2) {
			tiers |= routers.Disk
		}
	}
	b.holders = append(b.holders, holder{h.Name, h.Shared, tiers})
}

// build returns the copies of the current chunk, sorted by server, and starts the next chunk. The slice is
// immutable. The checksum is 0 if and only if there are no copies.
func (b *copyBuilder) build() (copies []routers.Copy, checksum uint64) {
	if !slices.Equal(b.holders, b.lastHolders) {
		b.lastCopies = b.copiesOf(b.holders)
		b.lastChecksum = b.checksum(b.lastCopies)
		b.holders, b.lastHolders = b.lastHolders, b.holders
	}
	b.holders = b.holders[:0]
	return b.lastCopies, b.lastChecksum
}

func (b *copyBuilder) copiesOf(holders []holder) []routers.Copy {
	var copies []routers.Copy
	add := func(server string, tiers routers.Tiers) {
		if b.isRoutable(server) {
			copies = append(copies, routers.Copy{Server: server, Tiers: tiers})
		}
	}
	for _, h := range holders {
		if !h.shared {
			add(h.name, h.tiers)
			continue
		}
		// A pool that every server mounts cannot influence routing, so it is omitted. Servers that have not
		// used any L2 yet are not counted. Otherwise each new server would briefly publish the entire pool.
		if mountedBy := b.members.Mounts[h.name]; len(mountedBy) < b.members.Stored {
			for _, server := range mountedBy {
				add(server, h.tiers)
			}
		}
	}
	slices.SortFunc(copies, func(a, b routers.Copy) int { return strings.Compare(a.Server, b.Server) })
	merged := copies[:0]
	for _, c := range copies {
		if last := len(merged) - 1; last >= 0 && merged[last].Server == c.Server {
			merged[last].Tiers |= c.Tiers
		} else {
			merged = append(merged, c)
		}
	}
	return merged
}

// isRoutable reports whether routers may receive events for a server. An unverified server may belong to another
// cluster, and a drained server is about to stop.
func (b *copyBuilder) isRoutable(server string) bool {
	return b.members.IDs[server] && !b.members.Unverified[server] && !b.members.Drained[server]
}

func (b *copyBuilder) checksum(copies []routers.Copy) uint64 {
	if len(copies) == 0 {
		return 0
	}
	var h maphash.Hash
	h.SetSeed(b.seed)
	for _, c := range copies {
		maphash.WriteComparable(&h, c)
	}
	return max(h.Sum64(), 1)
}
