package verify

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify/distance"
)

const (
	// endingTokens is the number of tokens that usually follow a prompt's chunks, and that the engine computes.
	endingTokens = 6
	// defaultChunkSize is LMCache's.
	defaultChunkSize = 256
	// minPrefixTokens is the length of the prompts with which the limits of package distance were measured.
	minPrefixTokens = 512
)

// tokenRange is a range of token IDs, without its end.
type tokenRange struct{ first, end int64 }

var (
	// usualVocabulary avoids special tokens, which models have at either end of their vocabularies.
	usualVocabulary = tokenRange{1000, 5000}
	smallVocabulary = tokenRange{32, 127}
)

// randomTokens returns a prefix that no cache has.
func (e *engine) randomTokens(length int) []int64 {
	tokens := make([]int64, length)
	for i := range tokens {
		tokens[i] = e.vocabulary.first + rand.Int64N(e.vocabulary.end-e.vocabulary.first)
	}
	copy(tokens, e.start)
	return tokens
}

// fit returns how much of a prefix fits into the model's context, with an ending and one token of output.
func (e *engine) fit(tokens int) int {
	if e.model.MaxTokens <= 0 { // Some proxies omit it.
		return tokens
	}
	return max(min(tokens, e.model.MaxTokens-endingTokens-1), 0)
}

// choosePrefix sets the length of the prompts to at least two chunks, or to as many as fit.
func (e *engine) choosePrefix(chunkSize int) *finding {
	chunks := max(2, (minPrefixTokens+chunkSize-1)/chunkSize)
	e.chunkSize = chunkSize
	e.prefixTokens = e.fit(chunks*chunkSize) / chunkSize * chunkSize
	if e.prefixTokens == 0 {
		return doubt("the model's context of %d tokens is too short for a chunk of %d and a few more tokens",
			e.model.MaxTokens, chunkSize).
			advise("Raise the engine's --max-model-len, or lower LMCache's chunk size.")
	}
	return nil
}

// trial is one round of prompts that an engine has computed and stored.
type trial struct {
	prompts []prompt
	// computed has the times to the first token of requests that have neither loaded nor stored anything.
	computed []time.Duration
}

type prompt struct {
	tokens []int64
	// reference is the output of the prompt's first request. Any later one may already come from LMCache.
	reference distance.Output
	// unrelated is the distance.Difference to the output for the same ending after other tokens.
	unrelated float64
}

func (p prompt) sample(repeated distance.Output, load distance.Load) distance.Sample {
	return distance.Sample{Repeated: distance.Difference(p.reference, repeated), Unrelated: p.unrelated, Load: load}
}

// withEnding completes the ith prompt of a trial. Each ends with a copy of a different part of itself, so that the
// model has to look back there.
func withEnding(prefix []int64, i int) []int64 {
	// The copies begin in the middle of equal sections of the prefix. A prefix that is too short is repeated.
	lastStart := max(len(prefix)-endingTokens, 0)
	from := (2*i + 1) * lastStart / (2 * distance.Prompts)
	ending := slices.Repeat(prefix[from:], endingTokens)[:endingTokens]
	return slices.Concat(prefix, ending)
}

// newTrial has the engine compute and store new prompts, each of which has an ending after length random tokens.
func (e *engine) newTrial(ctx context.Context, length int) (*trial, *finding) {
	t := &trial{prompts: make([]prompt, distance.Prompts)}
	for i := range t.prompts {
		tokens := withEnding(e.randomTokens(length), i)
		first, f := e.compute(ctx, storing(tokens))
		if f != nil {
			return nil, f
		}
		t.prompts[i] = prompt{tokens: tokens, reference: first.output}
	}
	// These requests also overwrite the blocks that vLLM has freed, whose contents could hide a load that does nothing.
	for i, p := range t.prompts {
		other, f := e.compute(ctx, loading(append(e.randomTokens(length), p.tokens[length:]...)))
		if f != nil {
			return nil, f
		}
		t.prompts[i].unrelated = distance.Difference(p.reference, other.output)
		t.computed = append(t.computed, other.elapsed)
	}
	return t, nil
}
