package promptkeys

import (
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// Identify returns the profile that gives the tokens from 0 to chunkSize-1 the key that an engine has computed for
// them, or "" if it knows none. isTried reports whether lookups try that profile at that chunk size.
//
// Cost: one hash of the chunk for each profile.
func (f *Finder) Identify(chunkSize int, key registry.Key) (profile string, isTried bool) {
	var tokens []int64
	matches := func(c *candidate) bool {
		if c.size != chunkSize {
			return false
		}
		for token := len(tokens); token < chunkSize; token++ {
			tokens = append(tokens, int64(token))
		}
		return c.keysOf(tokens).keys[0] == key
	}
	if i := slices.IndexFunc(f.candidates, matches); i >= 0 {
		return f.candidates[i].name, true
	}
	if i := slices.IndexFunc(f.diagnosticCandidates, matches); i >= 0 {
		return f.diagnosticCandidates[i].name, false
	}
	return "", false
}

// TriesChunkSize reports whether lookups divide prompts into chunks of this size.
func (f *Finder) TriesChunkSize(size int) bool { return slices.Contains(f.sizes, size) }

// IsAuto reports whether the Finder detects profiles, instead of using a fixed one.
func (f *Finder) IsAuto() bool { return f.auto }
