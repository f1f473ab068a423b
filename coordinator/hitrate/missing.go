package hitrate

import (
	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// LMCache exports a counter only after its first use, so an absent one is either zero or has been renamed. This file
// tells the two apart by what else the server has reported.

// dropIncompleteRates removes the token counts whose counterpart is missing. Every lookup updates all of these
// counters, even by zero. samples has the number of samples of each.
func (r *reading) dropIncompleteRates(samples figures.Tokens) {
	hasTiers := samples.HitL1 > 0 && samples.HitL2 > 0
	hasServed := samples.Requested > 0 && (samples.Hit > 0 || hasTiers)
	r.lacksHitRate = !hasServed && samples != figures.Tokens{}
	for model, t := range r.models {
		if !hasServed {
			t.Requested, t.Hit = 0, 0
		}
		if !hasServed || !hasTiers {
			t.HitL1, t.HitL2 = 0, 0
		}
		if samples.Prompt == 0 || samples.PromptHit == 0 {
			t.Prompt, t.PromptHit = 0, 0
		}
		r.models[model] = t
	}
}

// lacksSuccesses reports whether the server counts no success of an operation although its hits show some. The share
// of the failures is then unknown.
func (r *reading) lacksSuccesses(f figures.Failures) bool {
	if r.outcomes[f.Operation].succeeded > 0 {
		return false
	}
	for _, t := range r.models {
		// Any hit implies a store and a read in L1, but only a hit in L2 implies a load.
		if t.HitL2 > 0 || (t.Hit > 0 && f.Operation != figures.L2Load) {
			return true
		}
	}
	return false
}

// lacksCompletedStores reports whether the server counts no completed L2 store although its events show some. Without
// such events, every store has really failed, as in a directory that the server may not write to.
func (r *reading) lacksCompletedStores(s *stores) bool { return r.l2Stores.completed == 0 && s.wroteL2 }
