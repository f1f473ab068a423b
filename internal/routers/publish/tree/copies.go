package tree

import (
	"encoding/binary"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/routers"
)

// copySet is an immutable list of copies, sorted by server, with one entry per server.
type copySet []routers.Copy

// copySetID identifies a copySet in a copyInterner. 0 is the empty set.
type copySetID = uint32

// tiersOn returns the tiers in which a server holds the chunk.
func (s copySet) tiersOn(server string) routers.Tiers {
	i, found := slices.BinarySearchFunc(s, server, func(c routers.Copy, server string) int {
		return strings.Compare(c.Server, server)
	})
	if !found {
		return 0
	}
	return s[i].Tiers
}

// commonTiers returns the tiers in which all of the servers hold the chunk. If all hold it but have no tier in
// common, the result is Disk, because a multi-node engine waits for its slowest part.
func (s copySet) commonTiers(servers []string) routers.Tiers {
	common := ^routers.Tiers(0)
	for _, server := range servers {
		tiers := s.tiersOn(server)
		if tiers == 0 {
			return 0
		}
		common &= tiers
	}
	if common == 0 {
		return routers.Disk
	}
	return common
}

// copyInterner stores each distinct copySet once.
type copyInterner struct {
	sets interner[string, copySet] // keyed by the encoded copies
	key  []byte                    // reused buffer for encoding a key
}

// acquire adds a reference to the set of the given copies, and returns 0 if none of them has a tier. It does not retain
// the slice.
func (in *copyInterner) acquire(copies []routers.Copy) copySetID {
	if len(copies) == 0 {
		return 0
	}
	if id, known := in.sets.ids[string(in.encode(copies))]; known {
		in.sets.retain(id)
		return id
	}
	set := newCopySet(copies)
	if len(set) == 0 {
		return 0
	}
	return in.sets.acquire(string(in.encode(set)), func() copySet { return set })
}

func (in *copyInterner) encode(copies []routers.Copy) []byte {
	in.key = in.key[:0]
	for _, c := range copies {
		in.key = binary.AppendUvarint(in.key, uint64(len(c.Server)))
		in.key = append(in.key, c.Server...)
		in.key = append(in.key, byte(c.Tiers))
	}
	return in.key
}

func (in *copyInterner) release(id copySetID) {
	if id != 0 {
		in.sets.release(id)
	}
}

func (in *copyInterner) get(id copySetID) copySet {
	if id == 0 {
		return nil
	}
	return *in.sets.get(id)
}

// newCopySet sorts the copies, merges those of the same server, and drops those without a tier.
func newCopySet(copies []routers.Copy) copySet {
	sorted := slices.Clone(copies)
	slices.SortFunc(sorted, func(a, b routers.Copy) int { return strings.Compare(a.Server, b.Server) })
	merged := sorted[:0]
	for _, c := range sorted {
		if last := len(merged) - 1; last >= 0 && merged[last].Server == c.Server {
			merged[last].Tiers |= c.Tiers
		} else if c.Tiers != 0 {
			merged = append(merged, c)
		}
	}
	return merged
}
