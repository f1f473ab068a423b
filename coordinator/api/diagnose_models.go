package api

import (
	"cmp"
	"slices"
	"sort"

	"github.com/kvctrl/kvctrl/internal/order"
)

// maxSearchedModels is the number of stored models that a diagnosis examines in detail.
const maxSearchedModels = 1000

// rankedModel is a stored model with the facts that decide whether a diagnosis examines it.
type rankedModel struct {
	index        int  // in diagnoser.models
	selected     bool // true if the request selects the model
	prefixChunks int  // number of leading chunks of the prompt that the model stores
}

// isHit reports whether the model is selected and stores the start of the prompt.
func (m rankedModel) isHit() bool { return m.selected && m.prefixChunks > 0 }

// limitModels reduces d.models to the first maxSearchedModels in the order of rankModels. Models that the request does
// not select take at most half of the places. It returns the number of hits that are left out.
func (d *diagnoser) limitModels() (omitted int) {
	if len(d.models) <= maxSearchedModels {
		return 0
	}
	var kept []storedModel
	numUnselected := 0
	for _, model := range d.rankModels() {
		if !model.selected && numUnselected == maxSearchedModels/2 {
			continue
		}
		if len(kept) == maxSearchedModels {
			if model.isHit() {
				omitted++
			}
			continue
		}
		kept = append(kept, d.models[model.index])
		if !model.selected {
			numUnselected++
		}
	}
	d.models = kept
	return omitted
}

// rankModels orders d.models by importance: first the hits, then the other models that store the start of the prompt,
// which explain a miss, and then the remaining ones, with the selected models first.
func (d *diagnoser) rankModels() []rankedModel {
	table := d.server.opts.Directory.Chunks()
	numChunks := len(d.Hashes) / max(d.Width, 1)
	ranking := make([]rankedModel, len(d.models))
	for i := range d.models {
		model := &d.models[i]
		ranking[i] = rankedModel{index: i, selected: d.isRequested(model.cacheIdentity)}
		lacks := func(chunk int) bool { return !table.Has(model.families, d.Hashes[chunk*d.Width:][:d.Width]) }
		if numChunks > 0 && !lacks(0) {
			ranking[i].prefixChunks = max(sort.Search(numChunks, lacks), 1)
		}
	}
	slices.SortStableFunc(ranking, func(a, b rankedModel) int {
		return cmp.Or(
			order.TrueFirst(a.isHit(), b.isHit()),
			cmp.Compare(b.prefixChunks, a.prefixChunks),
			order.TrueFirst(a.selected, b.selected),
		)
	})
	return ranking
}

// explainOmittedModels adds a reason if the list of holders is incomplete.
func (d *diagnoser) explainOmittedModels(omitted int) {
	if omitted > 0 {
		d.Add("holders_omitted", "Name the model and the tenant to see their holders.",
			"%d more combinations of model and tenant have the start of the prompt, and are not listed", omitted)
	}
}
