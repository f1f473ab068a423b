package prompts

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// ChooseVariant returns the tags of the variant that a move or a prefetch to the target server applies to. An MP
// server needs exact tags, but the caller may have left out deployment tags. source is "" for a prefetch.
//
// Among the stored variants of the prompt, the order of preference is: the source has it in L1, the target already
// holds chunks with the same deployment tags, and it is the longest. Without a stored variant, the result is p.Tags.
func (f *Finder) ChooseVariant(p chunks.Prompt, source, target string) chunks.Tags {
	table := f.directory.Chunks()
	variants := table.Variants(p.Space, nil)
	best, bestScore := p.Tags, make([]int, 4)
	if len(variants) == 1 {
		return best
	}
	for _, p.Tags = range variants {
		atSource, longest, targetRuns := 0, 0, 0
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
			best, bestScore = p.Tags, score
		}
	}
	return best
}
