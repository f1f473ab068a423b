// Package distance decides whether a model gives the same output from a loaded KV cache as from one that it has
// computed. It only computes, and ../DESIGN.md explains the method and its limits.
package distance

import (
	"cmp"
	"maps"
	"math"
	"slices"
)

// Output has the log probabilities of a model's likeliest next tokens, by token.
type Output map[string]float64

const (
	// comparedTokens is the number of a reference's likeliest tokens that are compared.
	comparedTokens = 5
	// maxTokenDifference keeps one token from outweighing all others. vLLM reports an impossible token as -9999.
	maxTokenDifference = 20.0
)

// Difference returns the mean difference between the log probabilities of the reference's likeliest tokens in the two
// outputs. A token that the other output lacks is taken to be as likely as the last one that it has. Neither output may
// be empty.
func Difference(reference, other Output) float64 {
	likeliest := slices.SortedFunc(maps.Keys(reference), func(a, b string) int {
		return cmp.Or(cmp.Compare(reference[b], reference[a]), cmp.Compare(a, b))
	})
	likeliest = likeliest[:min(len(likeliest), comparedTokens)]
	floor := slices.Min(slices.Collect(maps.Values(other)))
	sum := 0.0
	for _, token := range likeliest {
		logprob, isListed := other[token]
		if !isListed {
			logprob = floor
		}
		sum += min(math.Abs(reference[token]-logprob), maxTokenDifference)
	}
	return sum / float64(len(likeliest))
}

// Sample is the result of sending one prompt again.
type Sample struct {
	// Repeated is the Difference between the prompt's first output and the new one.
	Repeated float64
	// Unrelated is the Difference between its first output and that of an unrelated prompt with the same ending.
	Unrelated float64
	Load      Load
}

// Load says whether LMCache has served a request.
type Load int

// The zero value claims nothing.
const (
	MaybeLoaded Load = iota
	NotLoaded
	Loaded
)

// Of returns the distance of some samples: 0 if the outputs are equal, and about 1 if they are unrelated.
func Of(samples []Sample) float64 {
	sum := 0.0
	for _, s := range samples {
		sum += s.Repeated
	}
	return sum / float64(max(len(samples), 1)) / max(scale(samples), minScale)
}

// scale returns how much a wrong cache changes the output, on average.
func scale(samples []Sample) float64 {
	sum := 0.0
	for _, s := range samples {
		sum += s.Unrelated
	}
	return sum / float64(max(len(samples), 1))
}
