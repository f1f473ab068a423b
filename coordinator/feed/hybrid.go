package feed

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// hybridIndex determines which chunks of a hybrid model are usable. Its keys are chunk hashes.
//
// A model with sliding-window or recurrent layers stores several object groups. An engine can resume only at a
// resume point: a chunk that is stored in all groups, and whose prefix is complete in at least one group.
// Routers match chunk by chunk, so they must also know the chunks before a resume point. A chunk is therefore
// usable if it is a resume point, or if one of its groups is stored all the way to a resume point.
type hybridIndex map[string]*hybridNode

// resumePath identifies a run of consecutive chunks of a hybrid model that one server or shared pool stores in one
// object group (the KV data of one kind of model layer), and that ends at a resume point. A chunk is published only if
// it lies on such a path. The value does not name the chunks: each hybridNode lists the paths that its chunk lies on.
type resumePath struct {
	// holder is the server's ID, or the backend name of the shared pool.
	holder string
	// group is a bit mask in which only the bit of the object group is set.
	group uint32
	// layout is the index of the engine layout in namespace.layouts.
	layout uint16
	// shared is true if holder is a shared pool.
	shared bool
}

// hybridNode is the entry of one chunk in a hybridIndex. It exists while the chunk or one of its children lies on a
// resumePath.
type hybridNode struct {
	// parent is the hash of the preceding chunk, or "" for the first chunk of a prompt. Only setResumePaths for this
	// chunk sets it.
	parent string
	// paths holds the resume paths that the chunk lies on.
	paths []resumePath
	// childPaths counts the chunk's children on each resume path. A chunk that is not itself a resume point can lie
	// only on these paths.
	childPaths resumePathCounts
}

// usableGroups returns the bit mask of the object groups in which a holder's copy of a chunk leads to a resume point.
// That is allGroups, the mask of the layout's groups, if the holder stores the chunk in all of them. Otherwise it is
// the stored groups in which a child of the chunk lies on a resumePath of the same holder. layout is an index in
// namespace.layouts.
func (x hybridIndex) usableGroups(hash string, layout int, holder *chunks.CompleteGroups, allGroups uint32) uint32 {
	stored := holder.Groups[anyTier]
	if stored == allGroups {
		return allGroups
	}
	n := x[hash]
	if n == nil {
		return 0
	}
	var usable uint32
	for _, r := range appendResumePaths(nil, layout, holder, stored) {
		if _, found := n.childPaths.search(r); found {
			usable |= r.group
		}
	}
	return usable
}

// appendResumePaths appends to paths one resumePath of the given holder and layout for each object group in the bit
// mask groups, and returns the extended slice.
func appendResumePaths(paths []resumePath, layout int, holder *chunks.CompleteGroups, groups uint32) []resumePath {
	for ; groups != 0; groups &= groups - 1 {
		paths = append(paths,
			resumePath{holder: holder.Name, group: groups & -groups, layout: uint16(layout), shared: holder.Shared})
	}
	return paths
}

// setResumePaths replaces the resume paths that the chunk with the given hash lies on, and reports whether they
// changed. It updates the childPaths of the chunk's parent ("" if there is none), and deletes the nodes that become
// unused. The index keeps the paths slice.
func (x hybridIndex) setResumePaths(hash, parent string, paths []resumePath) (changed bool) {
	var previous []resumePath
	if n := x[hash]; n != nil {
		previous = n.paths
	}
	if slices.Equal(previous, paths) {
		return false
	}
	n := x.getOrCreate(hash)
	n.parent = parent
	n.paths = paths
	x.deleteIfUnused(hash)
	if parent != "" {
		counts := &x.getOrCreate(parent).childPaths
		for _, r := range paths {
			counts.add(r, 1)
		}
		for _, r := range previous {
			counts.add(r, -1)
		}
		x.deleteIfUnused(parent)
	}
	return true
}

// clearResumePaths removes a chunk from all resume paths. It returns the chunk's recorded parent and whether anything
// changed, in which case the parent's paths must be computed again. It may be called on a nil index.
func (x hybridIndex) clearResumePaths(hash string) (parent string, changed bool) {
	n := x[hash]
	if n == nil {
		return "", false
	}
	return n.parent, x.setResumePaths(hash, n.parent, nil)
}

// getOrCreate returns the node of the chunk with the given hash, and inserts an empty node if there is none.
func (x hybridIndex) getOrCreate(hash string) *hybridNode {
	n := x[hash]
	if n == nil {
		n = &hybridNode{}
		x[hash] = n
	}
	return n
}

// deleteIfUnused deletes the node of a chunk if neither the chunk nor any of its children lies on a resume path. The
// node must exist.
func (x hybridIndex) deleteIfUnused(hash string) {
	if n := x[hash]; len(n.paths) == 0 && len(n.childPaths) == 0 {
		delete(x, hash)
	}
}

// resumePathCounts is a multiset of resume paths. It is a sorted slice because most chunks lie on only one or two
// paths.
type resumePathCounts []resumePathCount

// resumePathCount is one element of a resumePathCounts: a resume path and its multiplicity.
type resumePathCount struct {
	// resumePath is the path that is counted.
	resumePath
	// count is the number of a chunk's children that lie on the path.
	count int32
}

// search does a binary search for r in the sorted slice c. It returns the index of r and true, or the index at which r
// would be inserted and false. The order is servers before shared pools, and then by holder name, layout and group.
func (c resumePathCounts) search(r resumePath) (index int, found bool) {
	return slices.BinarySearchFunc(c, r, func(a resumePathCount, b resumePath) int {
		if a.shared != b.shared {
			if a.shared {
				return 1
			}
			return -1
		}
		return cmp.Or(cmp.Compare(a.holder, b.holder), cmp.Compare(a.layout, b.layout), cmp.Compare(a.group, b.group))
	})
}

// add adds delta, which may be negative, to the count of path r. It inserts r if r is absent, and removes r if the
// count becomes 0.
func (c *resumePathCounts) add(r resumePath, delta int32) {
	i, found := c.search(r)
	if !found {
		*c = slices.Insert(*c, i, resumePathCount{resumePath: r})
	}
	(*c)[i].count += delta
	if (*c)[i].count == 0 {
		*c = slices.Delete(*c, i, i+1)
	}
}
