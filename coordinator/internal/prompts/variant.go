package prompts

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// ChooseVariant returns the tags of the variant that a move or a prefetch to the target server applies to. An MP server
// needs exact tags, but the caller may have left out deployment tags. source and target are server IDs, and source is
// "" for a prefetch.
//
// The stored variants of the prompt are ranked by these criteria, in order:
//   - The source has a prefix of the variant in L1.
//   - The target already holds chunks with the variant's deployment tags.
//   - The variant has the longest prefix in the source's L1.
//   - The variant has the longest prefix on any server or in any shared pool.
//
// If no variant of the prompt is stored, the result is p.Tags.
func (f *Finder) ChooseVariant(p chunks.Prompt, source, target string) chunks.Tags {
	table := f.directory.Chunks()
	variants := table.Variants(p.Space, nil)
	best := p.Tags
	bestScore := make([]int, 4)
	if len(variants) == 1 {
		return best
	}
	for _, p.Tags = range variants {
		var atSource, longest, targetRuns int
		for _, prefix := range table.Usable(p, nil) {
			longest = max(longest, prefix.Chunks)
			if source != "" && prefix.Instance == source {
				atSource = prefix.L1
			}
		}
		if longest > 0 && table.RunsVariant(target, p.Space) {
			targetRuns = 1
		}
		if score := []int{min(atSource, 1), targetRuns, atSource, longest}; slices.Compare(score, bestScore) > 0 {
			best = p.Tags
			bestScore = score
		}
	}
	return best
}
