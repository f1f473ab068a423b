package diskscan

import (
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file looks for the files of a purge during a listing. The result does not depend on the index.

// SearchPath is the route by which sidecars learn of searches and report their results.
const SearchPath = "/cache/purge-scans"

// Search is a purge's request to look for the files of a tenant, of a model, or of one tenant in one model.
type Search struct {
	ID string `json:"search_id"`
	// Salt is nil for all tenants, and Model is empty for all models.
	Salt  *string `json:"cache_salt"`
	Model string  `json:"model_name"`
}

// SearchResult is what a scan has found for a Search.
type SearchResult struct {
	ID string `json:"search_id"`
	// Files and Bytes count the matching chunk files.
	Files int64 `json:"files"`
	Bytes int64 `json:"bytes"`
	// Leftovers counts the leftovers that match or whose names cannot be read, and Leftover is the path of the first.
	Leftovers int64  `json:"leftovers"`
	Leftover  string `json:"first_leftover,omitempty"`
	// AllVariants is true for a model's search. Only a leader of 0.17 reads it, and otherwise rejects the result.
	AllVariants bool `json:"all_variants,omitempty"`
	// Error is set if the scan proves nothing.
	Error string `json:"error,omitempty"`
}

// CheckIn is the body of POST. It shows that a sidecar is running, and has its results so far.
type CheckIn struct {
	Instance string `json:"instance_id"`
	// Adapter is empty until the sidecar has learned it from the cluster.
	Adapter string         `json:"adapter,omitempty"`
	Results []SearchResult `json:"results,omitempty"`
}

// Searches is the response to POST.
type Searches struct {
	Open []Search `json:"searches"`
}

// PurgeActivity is the response to GET.
type PurgeActivity struct {
	Running bool `json:"running"`
}

// matches compares model names as file names spell them, because "-SEP-" in a file name is ambiguous.
func (s Search) matches(f Family) bool {
	isModel := func(name string) bool { return s.Model == name || modelInName(s.Model) == modelInName(name) }
	unsuffixed, _ := chunks.CutSuffix(f.Model)
	return (s.Salt == nil || *s.Salt == f.Salt) && (s.Model == "" || isModel(unsuffixed) || isModel(f.Model))
}

// isSearched reports whether a running purge is looking for the files of a family.
func (s *Scan) isSearched(f Family) bool {
	return slices.ContainsFunc(s.searches, func(search Search) bool { return search.matches(f) })
}

func modelInName(model string) string { return strings.ReplaceAll(model, "/", slashInName) }

// searchFile adds a chunk file to the results.
func (c *comparison) searchFile(f Family, size int64) {
	for i, search := range c.searches {
		if search.matches(f) {
			c.results[i].Files++
			c.results[i].Bytes += size
		}
	}
}

// searchLeftover adds a leftover to the results, unless its name shows that it belongs to another tenant or model.
func (c *comparison) searchLeftover(e entry) {
	var buffer [chunks.MaxHash]byte
	stem := strings.TrimSuffix(e.name, temporarySuffix)
	if stem == e.name {
		stem = strings.TrimSuffix(e.name, dataSuffix)
	}
	family, _, kind := c.parse(buffer[:0], stem+dataSuffix)
	isKnown := stem != e.name && (kind == chunkName || kind == unknownTags)
	for i, search := range c.searches {
		if isKnown && !search.matches(family) {
			continue
		}
		c.results[i].Leftovers++
		if c.results[i].Leftovers == 1 {
			c.results[i].Leftover = e.path()
		}
	}
}
