package feed

import (
	"hash/maphash"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/routers"
)

// anyTier is the index of the element of chunks.CompleteGroups.Groups that covers L1 and L2 combined. The other
// elements are indexed by chunks.Tier.
const anyTier = 0

// copyBuilder converts the holders of a chunk (servers and shared L2 pools) into the list of routers.Copy values that
// is published for the chunk, with one element per server. Call add for each holder, and then build. Adjacent chunks of
// a prompt almost always have the same holders, so the builder caches its last result.
type copyBuilder struct {
	// members says which servers are registered and which shared pools they mount.
	members *directory.Members
	// engines says which suffixes the servers can still use.
	engines *attached.Table
	// seed is the seed of the checksums.
	seed maphash.Seed
	// holders holds the holders that were added since the last build.
	holders []holder

	// lastHolders is the input from which lastCopies was computed.
	lastHolders []holder
	// lastCopies is the result of the last build.
	lastCopies []routers.Copy
	// lastChecksum is the checksum of lastCopies.
	lastChecksum uint64
}

// holder is a server or a shared pool that has a chunk.
type holder struct {
	// name is the server's ID, or the backend name of the shared pool.
	name string
	// shared is true for a shared pool.
	shared bool
	// tiers is the set of tiers in which the holder has the chunk: CPU for L1, and Disk for L2.
	tiers routers.Tiers
	// model and suffix identify the engines that can load the holder's copy.
	model, suffix string
}

// newCopyBuilder returns a builder with a random checksum seed. Call setMembers before the first build.
func newCopyBuilder(engines *attached.Table) *copyBuilder {
	return &copyBuilder{engines: engines, seed: maphash.MakeSeed()}
}

// setMembers sets the summary of registered servers and pool mounts that build uses. It discards the cached result and
// any added holders.
func (b *copyBuilder) setMembers(members *directory.Members) {
	*b = copyBuilder{members: members, engines: b.engines, seed: b.seed}
}

// add records a server or shared pool that holds the current chunk, with its storage tiers, for the next call of build.
// allGroups is the bit mask of the model's object groups (one per kind of model layer). usableGroups is the mask of the
// groups in which the holder's copy helps an engine to resume a prompt.
//
// A holder that has all groups counts in the tiers that have all groups. Any other holder counts in the tiers that have
// one of its usable groups. L1 counts as CPU and L2 as Disk. A shared pool always counts as Disk, and so does a chunk
// that is complete only in L1 and L2 combined.
func (b *copyBuilder) add(f *chunks.Family, h *chunks.CompleteGroups, allGroups, usableGroups uint32) {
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
	b.holders = append(b.holders,
		holder{name: h.Name, shared: h.Shared, tiers: tiers, model: f.Model, suffix: f.Tags.Suffix()})
}

// build returns one routers.Copy, sorted by server ID, for each server that can serve the current chunk according to
// the holders (servers and shared pools) that were added since the previous build. It then clears those holders. The
// caller must not modify the slice. The checksum is a hash of the copies, and is 0 if and only if there are none.
func (b *copyBuilder) build() (copies []routers.Copy, checksum uint64) {
	if !slices.Equal(b.holders, b.lastHolders) {
		b.lastCopies = b.routableCopies(b.holders)
		b.lastChecksum = b.checksum(b.lastCopies)
		b.holders, b.lastHolders = b.lastHolders, b.holders
	}
	b.holders = b.holders[:0]
	return b.lastCopies, b.lastChecksum
}

// routableCopies returns one routers.Copy, sorted by server ID, for each server that is among a chunk's holders or
// mounts a shared pool among them. It omits servers that are unregistered, drained, or unverified after a restore from
// a backup, and those whose engines have another suffix. The tiers of a server's holders are merged. A shared pool is
// ignored if every server with an L2 mounts it.
func (b *copyBuilder) routableCopies(holders []holder) []routers.Copy {
	var copies []routers.Copy
	add := func(server string, h holder) {
		if b.isRoutable(server) && !b.engines.IsSuperseded(server, h.model, h.suffix) {
			copies = append(copies, routers.Copy{Server: server, Tiers: h.tiers})
		}
	}
	for _, h := range holders {
		if !h.shared {
			add(h.name, h)
			continue
		}
		// A pool that every server mounts cannot influence routing, so it is omitted. Servers that have not
		// used any L2 yet are not counted. Otherwise each new server would briefly publish the entire pool.
		if mountedBy := b.members.Mounts[h.name]; len(mountedBy) < b.members.Stored {
			for _, server := range mountedBy {
				add(server, h)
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

// isRoutable reports whether a server's chunks may be published to routers: the server must be registered, verified and
// not drained. A server is unverified until it registers after a restore from a backup, and may belong to another
// cluster. A drained server is about to stop.
func (b *copyBuilder) isRoutable(server string) bool {
	return b.members.IDs[server] && !b.members.Unverified[server] && !b.members.Drained[server]
}

// checksum returns a hash of copies with which a subscription detects changes. It is 0 if and only if copies is empty.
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
