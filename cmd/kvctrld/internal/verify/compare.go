package verify

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify/distance"
)

// This file compares the output for loaded prompts with their references. The hit and move checks both do that.

// maxRounds limits the rounds of new prompts in one check.
const maxRounds = 2

// comparison is what an engine has made of stored prompts.
type comparison struct {
	verdict  distance.Verdict
	distance float64
	noise    *float64 // measured only after a mismatch
	samples  []distance.Sample
	// The times to the first token with and without LMCache.
	loaded, computed []time.Duration
}

// compare has the engine load the prompts of one trial after another, until they give a verdict. store returns a trial
// whose prompts are in the engine's LMCache.
func (e *engine) compare(ctx context.Context, store func(round int) (*trial, *finding)) (comparison, *finding) {
	var c comparison
	var t *trial
	var f *finding
	for round := 0; c.verdict == distance.Undecided; round++ {
		t, f = store(round)
		if f != nil {
			return c, f
		}
		for _, p := range t.prompts {
			repeated, load, f := e.load(ctx, p.tokens)
			if f != nil {
				return c, f
			}
			c.samples = append(c.samples, p.sample(repeated.output, load))
			if load == distance.Loaded {
				c.loaded = append(c.loaded, repeated.elapsed)
			}
		}
		c.computed = append(c.computed, t.computed...)
		c.verdict, c.distance = distance.Judge(c.samples, round == maxRounds-1)
	}
	if c.verdict == distance.Mismatch {
		c.noise = new(float64)
		*c.noise, f = e.measureNoise(ctx, t)
	}
	return c, f
}

// measureNoise returns the distance of a trial's prompts without LMCache. It sends each of them twice, because a hit in
// vLLM's own cache uses the same kernels as a load, and those may round differently from the first request's.
func (e *engine) measureNoise(ctx context.Context, t *trial) (float64, *finding) {
	var samples [2][]distance.Sample
	for _, p := range t.prompts {
		r := bypassing(p.tokens)
		for i := range samples {
			repeated, f := e.compute(ctx, r)
			if f != nil {
				return 0, f
			}
			samples[i] = append(samples[i], p.sample(repeated.output, distance.NotLoaded))
		}
	}
	return max(distance.Of(samples[0]), distance.Of(samples[1])), nil
}

// wording has the texts in which the hit and move checks differ.
type wording struct {
	name string // of the check
	when string // completes "the output is the same"
	// The advice if the output is wrong, if it varies without LMCache too, and if LMCache has not served the prompts.
	damaged, noisy, notLoaded string
}

// check returns the result of the comparison.
func (c comparison) check(w wording) Check {
	var f *finding
	switch {
	case c.verdict == distance.Match:
		return Check{Name: w.name, Result: Passed, Distance: &c.distance,
			Detail: fmt.Sprintf("the output is the same %s (distance %.2f)", w.when, c.distance)}
	case c.verdict == distance.Mismatch && distance.ExceedsNoise(c.distance, *c.noise):
		f = failure(w.damaged, "the output is wrong %s (distance %.2f, limit %.2f)", w.when, c.distance, distance.Limit)
	case c.verdict == distance.Mismatch:
		f = doubt(w.noisy, "the output differs %s (distance %.2f), but it also varies without LMCache (%.2f)",
			w.when, c.distance, *c.noise)
	case c.verdict == distance.Outlier:
		f = doubt("Run the command again when the engine is idle. If this repeats, some loads are damaged. "+w.damaged,
			"the output differs %s, but only for a few of %d prompts", w.when, len(c.samples))
	case c.verdict == distance.Insensitive:
		return doubt("Check an engine that has a trained model, and the default --logprobs-mode.",
			"the model's output hardly depends on the prompt, so a wrong cache would go unnoticed").check(w.name)
	case slices.ContainsFunc(c.samples, func(s distance.Sample) bool { return s.Load == distance.MaybeLoaded }):
		return doubt(w.notLoaded, "vLLM's metrics confirm only %d of %d loads from LMCache, because the engine is "+
			"busy or does not count them", len(c.loaded), len(c.samples)).check(w.name)
	default:
		return doubt(w.notLoaded, "LMCache has served %d of %d repeated prompts", len(c.loaded), len(c.samples)).
			check(w.name)
	}
	check := f.check(w.name)
	check.Distance, check.Noise = &c.distance, c.noise
	return check
}

// checkHit checks that the engine gives the same output when it loads the prompts that it has stored.
func (v *verifier) checkHit(ctx context.Context, e *engine) Check {
	c, f := e.compare(ctx, func(round int) (*trial, *finding) {
		if round == 0 {
			return e.trial, nil
		}
		return v.storeTrial(ctx, e)
	})
	if f != nil {
		return f.check(hitCheck)
	}
	check := c.check(wording{name: hitCheck, when: "after a cache hit", damaged: e.damageAdvice(),
		noisy: "Run the command again when the engine is idle.", notLoaded: e.notLoadedAdvice()})
	if check.Result == Passed {
		loaded, computed := median(c.loaded), median(c.computed)
		check.LoadedSeconds, check.ComputedSeconds = loaded.Seconds(), computed.Seconds()
		check.Detail += fmt.Sprintf("; first token in %d ms, or %d ms without the cache",
			loaded.Milliseconds(), computed.Milliseconds())
	}
	return check
}

const installPlugin = "Install version 0.13 or later of the engine plugin kvctrl-lmcache, and restart the engine."

func (e *engine) damageAdvice() string {
	const stop = "Take the engine out of service, because its cache hits give wrong answers. "
	switch {
	case e.process == "" && e.usesMPServer:
		return stop + installPlugin
	case e.process == "":
		return stop + "The likely cause is LMCache issue 4463, which copies only half of each block. " + installPlugin
	case e.usesMPServer:
		return stop + "Check that its MP server runs a supported version of LMCache, with working GPU kernels and " +
			"no lossy serde, and restart both. If this repeats, report it as a bug."
	}
	return stop + "Check that it runs a supported pair of vLLM and LMCache, and restart it without " +
		"KVCTRL_SELF_TEST=0. If this repeats, report it as a bug."
}

func (e *engine) notLoadedAdvice() string {
	switch {
	case e.process == "":
		return installPlugin + " If it has that, check its --kv-transfer-config, and that its log says that " +
			"kvctrl-lmcache is active."
	case e.usesMPServer:
		return "Check in the engine's log that it is connected to its MP server, and in the server's log that it " +
			"has room for new chunks."
	}
	return "Check in the engine's log that LMCache stores chunks. Its cache must have room for a few dozen, and " +
		"it must load short prompts, which min_retrieve_tokens prevents."
}

func median(times []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(times))[len(times)/2]
}
