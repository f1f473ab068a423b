package verify

import (
	"context"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify/distance"
)

// checkWholeHits checks the output for prompts that end with their last chunk. The engine computes only one token after
// such a load, so vLLM treats the step as decoding, and runs it as a full CUDA graph. No other load takes that path.
func (v *verifier) checkWholeHits(ctx context.Context, e *engine) Check {
	switch {
	case e.resultOf(hitCheck) != Passed:
		return skip("the hit check must pass first").check(wholeCheck)
	case !e.hasPlugin():
		return skip("it needs the engine plugin").check(wholeCheck)
	case e.prefixTokens <= endingTokens:
		return skip("the model's context is too short").check(wholeCheck)
	}
	c := comparison{name: wholeCheck, when: "after a hit on a whole prompt",
		damaged: e.damageAdvice(), noisy: retryWhenIdle, notLoaded: e.notLoadedAdvice()}
	store := func(int) (*trial, *finding) { return v.storePrompts(ctx, e, e.prefixTokens-endingTokens) }
	if f := e.compare(ctx, &c, store); f != nil {
		return f.check(wholeCheck)
	}
	if len(c.loaded) == 0 && c.verdict != distance.Mismatch {
		return skip("LMCache does not serve a prompt up to its last token, as with a hybrid model").check(wholeCheck)
	}
	return c.check()
}
