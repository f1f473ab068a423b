package verify

import (
	"context"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify/distance"
)

// This file has the partial check. For each stored prompt, it sends two requests under a new salt. The first is a
// branch: the prompt's first half with a new ending, which loads that half. The second is the whole prompt, which
// finds the first half in vLLM's own cache, and loads the rest.

// partialHits has a comparison for each of the two requests, so that right outputs of one cannot hide wrong ones of the
// other.
type partialHits struct{ beginning, rest *comparison }

// checkPartialHits checks that the engine gives the same output when it loads only a part of a stored prompt.
func (v *verifier) checkPartialHits(ctx context.Context, e *engine) Check {
	half := e.prefixTokens / e.chunkSize / 2 * e.chunkSize
	switch {
	case e.resultOf(hitCheck) != Passed:
		return skip("the hit check must pass first").check(partialCheck)
	case !e.hasPlugin():
		return skip("it needs the engine plugin").check(partialCheck)
	case half == 0:
		return skip("the model's context has room for only one chunk").check(partialCheck)
	}
	newComparison := func(when string) *comparison {
		return &comparison{name: partialCheck, when: when, damaged: e.damageAdvice(),
			noisy: retryWhenIdle}
	}
	hits := partialHits{
		beginning: newComparison("after a hit on a prompt's beginning"),
		rest:      newComparison("after a hit that continues vLLM's own cache"),
	}
	for round := 0; hits.isUndecided(); round++ {
		t, f := v.trialFor(ctx, e, round)
		if f == nil {
			f = e.loadHalves(ctx, hits, t, half, round)
		}
		if f != nil {
			return f.check(partialCheck)
		}
	}
	return hits.check()
}

// loadHalves sends the requests of one round, and judges them.
func (e *engine) loadHalves(ctx context.Context, hits partialHits, t *trial, half, round int) *finding {
	branches, f := e.newBranches(ctx, t, half)
	if f != nil {
		return f
	}
	for i, p := range t.prompts {
		first := loading(branches[i].tokens)
		if f := e.addSample(ctx, hits.beginning, branches[i], first); f != nil {
			return f
		}
		if f := e.addSample(ctx, hits.rest, p, continuing(first, p.tokens, half)); f != nil {
			return f
		}
	}
	for _, c := range []*comparison{hits.beginning, hits.rest} {
		c.verdict, c.distance = distance.JudgeAll(c.samples, round == maxRounds-1)
	}
	switch distance.Mismatch {
	case hits.beginning.verdict:
		return e.measureNoise(ctx, hits.beginning, t.prompts, branches)
	case hits.rest.verdict:
		return e.measureNoise(ctx, hits.rest, branches, t.prompts)
	}
	return nil
}

// newBranches has the engine compute a branch of each prompt without any cache. A branch takes the effect of a wrong
// cache from its prompt, which saves a request.
func (e *engine) newBranches(ctx context.Context, t *trial, half int) ([]prompt, *finding) {
	var branches []prompt
	for i, p := range t.prompts {
		tokens := withEnding(p.tokens[:half], i)
		first, f := e.compute(ctx, unshared(tokens))
		if f != nil {
			return nil, f
		}
		branches = append(branches, prompt{tokens: tokens, reference: first.output, unrelated: p.unrelated})
	}
	return branches, nil
}

// with returns the first comparison that has a verdict, or nil. The beginning comes first, because vLLM's own cache
// passes its damage on to the rest.
func (h partialHits) with(verdict distance.Verdict) *comparison {
	switch verdict {
	case h.beginning.verdict:
		return h.beginning
	case h.rest.verdict:
		return h.rest
	}
	return nil
}

func (h partialHits) isUndecided() bool {
	return h.with(distance.Undecided) != nil && h.with(distance.Mismatch) == nil
}

// check returns the result of both comparisons. A healthy engine may lack either kind of hit.
func (h partialHits) check() Check {
	for _, verdict := range []distance.Verdict{distance.Mismatch, distance.Outlier, distance.Insensitive} {
		if c := h.with(verdict); c != nil {
			return c.check()
		}
	}
	var check Check
	beginning := h.beginning.verdict == distance.Match
	rest := h.rest.verdict == distance.Match
	switch {
	case beginning && rest:
		check = match(partialCheck, "after hits on a prompt's beginning and on its rest",
			max(h.beginning.distance, h.rest.distance))
	case beginning:
		check = h.beginning.check()
		check.Detail += "; too few hits continued vLLM's own cache, which may be off"
	case rest:
		check = h.rest.check()
		check.Detail += "; a prompt's beginning alone misses, which is normal only for a hybrid model"
	default:
		check = skip("LMCache serves whole prompts, but too few of their halves, as with min_retrieve_tokens").
			check(partialCheck)
	}
	return check
}
