package tree

import (
	"encoding/binary"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/routers"
)

// copySet is an immutable list of copies, sorted by server, with one entry per server. Chunks that have
// the same copies usually share one copySet. A nil *copySet is empty.
type copySet struct{ copies []routers.Copy }

// list returns the copies, sorted by server. The caller must not modify the result.
func (s *copySet) list() []routers.Copy {
	if s == nil {
		return nil
	}
	return s.copies
}

// tiersOn returns the tiers in which a server holds the chunk.
func (s *copySet) tiersOn(server string) routers.Tiers {
	copies := s.list()
	i, found := slices.BinarySearchFunc(copies, server, func(c routers.Copy, server string) int {
		return strings.Compare(c.Server, server)
	})
	if !found {
		return 0
	}
	return copies[i].Tiers
}

// commonTiers returns the tiers in which all of the servers hold the chunk. If all hold it but have no tier in
// common, the result is Disk, because a multi-node engine waits for its slowest part.
func (s *copySet) commonTiers(servers []string) routers.Tiers {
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

// maxInternedBytes bounds the total size of the keys of a copyInterner.
const maxInternedBytes = 1 << 20

// copyInterner deduplicates copy sets, so that chunks with the same copies share memory. The interner is only a cache,
// and is cleared when it is full.
type copyInterner struct {
	sets     map[string]*copySet // encoded copies -> set
	keyBytes int                 // total length of the keys of sets
	key      []byte              // reused buffer for encoding a key
}

// intern returns the set of the given copies, or nil if none of them has a tier. It does not retain the slice.
func (in *copyInterner) intern(copies []routers.Copy) *copySet {
	in.key = in.key[:0]
	for _, c := range copies {
		in.key = binary.AppendUvarint(in.key, uint64(len(c.Server)))
		in.key = append(in.key, c.Server...)
		in.key = append(in.key, byte(c.Tiers))
	}
	set, found := in.sets[string(in.key)]
	if found {
		return set
	}
	if in.sets == nil || in.keyBytes > maxInternedBytes {
		in.sets = map[string]*copySet{}
		in.keyBytes = 0
	}
	set = newCopySet(copies)
	in.sets[string(in.key)] = set
	in.keyBytes += len(in.key)
	return set
}

// newCopySet sorts the copies, merges those of the same server, and drops those without a tier. It returns nil if no
// copy remains.
func newCopySet(copies []routers.Copy) *copySet {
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
	if len(merged) == 0 {
		return nil
	}
	return &copySet{copies: merged}
}
