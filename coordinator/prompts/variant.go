package prompts

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// Variants returns the tags under which a request for a namespace searches, and at least one set. It reuses buffer.
//
// After an update of the weights, the variant that engines can load is the smallest. So the variants that engines run
// come first, and the others are left out if the fleet's engines are known, unless the request names a suffix.
func (f *Finder) Variants(space chunks.Namespace, buffer []chunks.Tags) []chunks.Tags {
	table := f.directory.Chunks()
	running, complete := f.directory.Attached().Running(space.Model)
	onlyRunning := complete && space.Tags.Suffix() == ""
	variants := table.PreferredVariants(space, running, onlyRunning, buffer[:0])
	// The first element has the request's own tags, whether or not they are of any use.
	isObsolete := onlyRunning && !slices.Contains(running, "")
	switch {
	case len(variants) > 1 && (isObsolete || !table.HasNamespace(space)):
		return slices.Delete(variants, 0, 1)
	case isObsolete: // The engines have stored nothing yet.
		variants[0] = space.Tags.WithSuffix(running[0])
	}
	return variants
}

// ChooseSuffix returns the tags of a prompt with the suffix for a request that takes exact tags, such as LMCache's
// lookup. Among several, it takes the one with the longest stored prefix. candidates holds the suffixes to choose from.
// If it is empty, they are those of Variants.
func (f *Finder) ChooseSuffix(p chunks.Prompt, candidates []string) chunks.Tags {
	requested := p.Tags
	if requested.Suffix() != "" {
		return requested
	}
	var buffer [chunks.MaxVariants + 1]chunks.Tags
	variants := buffer[:0]
	for _, suffix := range candidates {
		variants = append(variants, requested.WithSuffix(suffix))
	}
	if len(variants) == 0 {
		differs := func(tags chunks.Tags) bool { return tags.WithoutSuffix() != requested }
		variants = slices.DeleteFunc(f.Variants(p.Namespace, variants), differs)
	}
	if len(variants) == 0 {
		return requested
	}
	best, longest := variants[0], 0
	if len(variants) > 1 && p.Width > 0 {
		for _, p.Tags = range variants {
			if n := f.storedPrefix(p); n > longest {
				best, longest = p.Tags, n
			}
		}
	}
	return best
}

// storedPrefix returns the number of leading chunks of a prompt of which any key is stored.
func (f *Finder) storedPrefix(p chunks.Prompt) (n int) {
	table := f.directory.Chunks()
	otherWidth := func(family chunks.Family) bool { return family.Width != p.Width }
	families := slices.DeleteFunc(table.FamiliesIn(p.Namespace, p.World), otherWidth)
	for hash := range slices.Chunk(p.Hashes, p.Width) {
		if !table.Has(families, hash) {
			break
		}
		n++
	}
	return n
}

// ChooseVariant returns the tags of the variant that a move or a prefetch to the target server applies to. An MP server
// needs exact tags, but the caller may have left out deployment tags. source and target are server IDs, and source is
// "" for a prefetch.
//
// The stored variants of the prompt are ranked by these criteria, in order:
//   - The source has a prefix of the variant in L1.
//   - The target has an engine with the variant's suffix.
//   - The target already holds chunks with the variant's deployment tags.
//   - The variant has the longest prefix in the source's L1.
//   - The variant has the longest prefix on any server or in any shared pool.
//
// If no variant of the prompt is stored, the result is p.Tags.
func (f *Finder) ChooseVariant(p chunks.Prompt, source, target string) chunks.Tags {
	table := f.directory.Chunks()
	variants := f.Variants(p.Namespace, nil)
	best := p.Tags
	bestScore := make([]int, 5)
	if len(variants) == 1 && variants[0] == best {
		return best
	}
	engines, _ := f.directory.Attached().Of(target)
	suffixes := attached.Suffixes(engines, p.Model, p.World)
	for _, p.Tags = range variants {
		var atSource, longest, targetRuns, targetHolds int
		for _, prefix := range table.Usable(p, nil) {
			longest = max(longest, prefix.Chunks)
			if source != "" && prefix.Instance == source {
				atSource = prefix.L1
			}
		}
		if longest > 0 && slices.Contains(suffixes, p.Tags.Suffix()) {
			targetRuns = 1
		}
		if longest > 0 && table.RunsVariant(target, p.Namespace) {
			targetHolds = 1
		}
		score := []int{min(atSource, 1), targetRuns, targetHolds, atSource, longest}
		if slices.Compare(score, bestScore) > 0 {
			best, bestScore = p.Tags, score
		}
	}
	return best
}
