package verify

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify/distance"
)

// This file compares the output for loaded prompts with their references, as every check but the index check does.

// maxRounds limits the rounds of new prompts in one check.
const maxRounds = 2

// comparison is what an engine has made of one kind of load.
type comparison struct {
	wording
	verdict  distance.Verdict
	distance float64
	noise    *float64 // measured only after a mismatch
	samples  []distance.Sample
	// The times to the first token with and without LMCache.
	loaded, computed []time.Duration
}

// wording has the texts in which comparisons differ.
type wording struct {
	name string // of the check
	when string // completes "the output is the same"
	// The advice if the output is wrong, if it varies without LMCache too, and if LMCache has not served the prompts.
	damaged, noisy, notLoaded string
}

// compare has the engine load the whole prompts of one trial after another, until they give a verdict. store returns a
// trial whose prompts are in the engine's LMCache.
func (e *engine) compare(ctx context.Context, c *comparison, store func(round int) (*trial, *finding)) *finding {
	for round := 0; c.verdict == distance.Undecided; round++ {
		t, f := store(round)
		if f != nil {
			return f
		}
		for _, p := range t.prompts {
			if f := e.addSample(ctx, c, p, loading(p.tokens)); f != nil {
				return f
			}
		}
		c.computed = append(c.computed, t.computed...)
		c.verdict, c.distance = distance.Judge(c.samples, round == maxRounds-1)
		if c.verdict == distance.Mismatch {
			return e.measureNoise(ctx, c, t.prompts, t.prompts)
		}
	}
	return nil
}

// addSample sends a request that should load a prompt, and adds the result to a comparison.
func (e *engine) addSample(ctx context.Context, c *comparison, p prompt, r request) *finding {
	repeated, load, f := e.load(ctx, r, c.damaged)
	if f != nil {
		return f
	}
	c.samples = append(c.samples, p.sample(repeated.output, load))
	if load == distance.Loaded {
		c.loaded = append(c.loaded, repeated.elapsed)
	}
	return nil
}

// measureNoise sets the noise of a comparison: the distance of its prompts without LMCache. Each prompt follows an
// earlier one that begins in the same way, because a hit in vLLM's own cache uses the same kernels as a load, and those
// may round differently from the first request's.
func (e *engine) measureNoise(ctx context.Context, c *comparison, earlier, prompts []prompt) *finding {
	var earlierSamples, laterSamples []distance.Sample
	for i := range prompts {
		r := bypassing(earlier[i].tokens)
		first, f := e.compute(ctx, r)
		if f != nil {
			return f
		}
		r.tokens = prompts[i].tokens // Both requests have the same salt, so that they share vLLM's own cache.
		second, f := e.compute(ctx, r)
		if f != nil {
			return f
		}
		earlierSamples = append(earlierSamples, earlier[i].sample(first.output, distance.NotLoaded))
		laterSamples = append(laterSamples, prompts[i].sample(second.output, distance.NotLoaded))
	}
	c.noise = new(max(distance.Of(earlierSamples), distance.Of(laterSamples)))
	return nil
}

// check returns the result of the comparison.
func (c *comparison) check() Check {
	var f *finding
	switch {
	case c.verdict == distance.Match:
		return match(c.name, c.when, c.distance)
	case c.verdict == distance.Mismatch && distance.ExceedsNoise(c.distance, *c.noise):
		f = failure("the output is wrong %s (distance %.2f, limit %.2f)", c.when, c.distance, distance.Limit).
			advise(c.damaged)
	case c.verdict == distance.Mismatch:
		f = doubt("the output differs %s (distance %.2f), but it also varies without LMCache (%.2f)",
			c.when, c.distance, *c.noise).advise(c.noisy)
	case c.verdict == distance.Outlier:
		f = doubt("the output differs %s, but only for a few of %d prompts", c.when, len(c.samples)).
			advise("Run the command again when the engine is idle. If this repeats, report it as a bug.")
	case c.verdict == distance.Insensitive:
		return doubt("the model's output hardly depends on the prompt, so a wrong cache would go unnoticed").
			advise("Check an engine that has a trained model, and the default --logprobs-mode.").check(c.name)
	case slices.ContainsFunc(c.samples, func(s distance.Sample) bool { return s.Load == distance.MaybeLoaded }):
		return doubt("vLLM's metrics confirm only %d of %d loads from LMCache, because the engine is busy or does "+
			"not count them", len(c.loaded), len(c.samples)).advise(c.notLoaded).check(c.name)
	default:
		return doubt("LMCache has served %d of %d repeated prompts", len(c.loaded), len(c.samples)).
			advise(c.notLoaded).check(c.name)
	}
	check := f.check(c.name)
	check.Distance = &c.distance
	check.Noise = c.noise
	return check
}

// match returns the result of a check whose outputs had a distance below the limit.
func match(name, when string, d float64) Check {
	detail := fmt.Sprintf("the output is the same %s (distance %.2f)", when, d)
	if !distance.IsRounding(d) {
		detail = fmt.Sprintf("the output is within the limit %s (distance %.2f of %.2f)", when, d, distance.Limit)
	}
	return Check{Name: name, Result: Passed, Detail: detail, Distance: &d}
}
