package api

import (
	"cmp"
	"slices"
	"sort"
)

// maxSearchedModels is the number of stored models that a diagnosis examines in detail.
const maxSearchedModels = 1000

// limitModels reduces d.models to the maxSearchedModels that matter most. These are the selected ones that store the
// prompt's start, then the others that do, which explain a miss, and then the remaining selected ones. It returns the
// number of models of the first kind that are left out.
func (d *diagnoser) limitModels() (omitted int) {
	if len(d.models) <= maxSearchedModels {
		return 0
	}
	table := d.server.opts.Directory.Chunks()
	numChunks := len(d.Hashes) / max(d.Width, 1)
	type relevance struct{ index, requested, chunks int }
	ranking := make([]relevance, len(d.models))
	for i := range d.models {
		model := &d.models[i]
		ranking[i].index = i
		if d.isRequested(model.cacheIdentity) {
			ranking[i].requested = 1
		}
		lacks := func(chunk int) bool { return !table.Has(model.families, d.Hashes[chunk*d.Width:][:d.Width]) }
		if numChunks > 0 && !lacks(0) {
			ranking[i].chunks = max(sort.Search(numChunks, lacks), 1)
		}
	}
	isHit := func(r relevance) int { return r.requested * min(r.chunks, 1) }
	slices.SortStableFunc(ranking, func(a, b relevance) int {
		return cmp.Or(isHit(b)-isHit(a), b.chunks-a.chunks, b.requested-a.requested)
	})
	var kept []storedModel
	numOthers := 0
	for _, r := range ranking {
		switch {
		case r.requested == 0 && numOthers == maxSearchedModels/2: // Leave room for the selected ones.
		case len(kept) < maxSearchedModels:
			kept = append(kept, d.models[r.index])
			numOthers += 1 - r.requested
		default:
			omitted += isHit(r)
		}
	}
	d.models = kept
	return omitted
}

// explainOmittedModels adds a reason if the list of holders is incomplete.
func (d *diagnoser) explainOmittedModels(omitted int) {
	if omitted > 0 {
		d.Add("holders_omitted", "Name the model and the tenant to see their holders.",
			"%d more combinations of model and tenant have the start of the prompt, and are not listed", omitted)
	}
}
