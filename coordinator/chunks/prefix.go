package chunks

import (
	"cmp"
	"slices"
	"strings"
)

// Prompt is a prefix query: the chunk hashes of a prompt, with the namespace and the kind of engine to match.
type Prompt struct {
	Namespace
	World  int    // the engine's world size, or 0 to match any
	Width  int    // length of each chunk hash in bytes
	Hashes []byte // concatenated chunk hashes, starting with the prompt's first chunk
}

// Prefix is the length of the usable prefix of a prompt on one server or in one shared pool.
type Prefix struct {
	Instance string // server ID, or "" for a shared pool
	Backend  string // set only for a shared pool
	Chunks   int    // length in chunks if L1 and L2 are combined
	L1, L2   int    // length in chunks if only that tier is used
}

// Usable returns each server and shared pool that holds a usable prefix of a prompt, sorted by descending length and
// then by instance and backend. If several engine layouts match the prompt, each length is the maximum over them.
// Usable overwrites buf and reuses its memory for the result.
//
// An engine needs all stored ranks of a chunk, but its object groups need different parts of the prefix. Full attention
// needs every chunk, a sliding window needs the last few, and a recurrent state needs only the last one. LMCache does
// not report which group is of which kind. A prefix therefore counts as usable if its last chunk is complete in every
// group, and all of its chunks are complete in at least one group. This overestimates only if a sliding window is wider
// than a chunk and one of the window's earlier chunks is missing.
func (t *Table) Usable(p Prompt, buf []Prefix) []Prefix {
	var coverage Coverage
	prefixes := buf[:0]
	t.Cover(p, 0, &coverage, func() { prefixes = coverage.appendPrefixes(prefixes) })
	return mergeAndSortPrefixes(prefixes)
}

// Match returns the servers and shared pools that hold a usable prefix of the concatenated chunk hashes. It is like
// Usable, but takes the engine layout from the caller instead of inferring it.
func (t *Table) Match(layout []RankSet, hashes []byte, buf []Prefix) []Prefix {
	var coverage Coverage
	t.fillCoverage(&coverage, layout, hashes, 0)
	return mergeAndSortPrefixes(coverage.appendPrefixes(buf[:0]))
}

// mergeAndSortPrefixes merges the prefixes that one server or pool has for different engine layouts, by taking the
// maximum of each length. It sorts the result by descending length and then by instance and backend, in place.
func mergeAndSortPrefixes(prefixes []Prefix) []Prefix {
	slices.SortFunc(prefixes, func(a, b Prefix) int {
		return cmp.Or(strings.Compare(a.Instance, b.Instance), strings.Compare(a.Backend, b.Backend))
	})
	numMerged := 0
	for _, p := range prefixes {
		if numMerged > 0 {
			if last := &prefixes[numMerged-1]; last.Instance == p.Instance && last.Backend == p.Backend {
				last.Chunks = max(last.Chunks, p.Chunks)
				last.L1 = max(last.L1, p.L1)
				last.L2 = max(last.L2, p.L2)
				continue
			}
		}
		prefixes[numMerged] = p
		numMerged++
	}
	prefixes = prefixes[:numMerged]
	slices.SortStableFunc(prefixes, func(a, b Prefix) int { return cmp.Compare(b.Chunks, a.Chunks) })
	return prefixes
}
