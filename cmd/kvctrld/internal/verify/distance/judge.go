package distance

import "slices"

// Prompts is the number of prompts in one round, and the number of confirmed loads that a Match needs.
const Prompts = 8

const (
	// Limit separates rounding errors, which stay below 0.1, from a wrong chunk, head or layout.
	Limit = 0.2
	// Between these two distances, one round is too little evidence.
	clearMatch, clearMismatch = Limit / 2, 0.5
	// minScale is the smallest effect of a wrong cache that can be told from none.
	minScale = 1e-3
	// noiseMargin is the factor by which a distance must exceed the noise to be blamed on the cache.
	noiseMargin = 3
)

// Verdict is what some samples show.
type Verdict int

// The verdicts of Judge.
const (
	Undecided   Verdict = iota // another round is needed
	Match                      // LMCache has served enough prompts, and all gave the same output
	Mismatch                   // the outputs differ, because of either the cache or noise
	Outlier                    // the outputs match on average, but one is far off
	Unconfirmed                // nothing is wrong, but too few loads were confirmed
	Insensitive                // a wrong cache would not change the output
)

// Judge returns the verdict on the samples of all rounds so far, and their distance. If this was the last round, the
// verdict is not Undecided.
func Judge(samples []Sample, isLastRound bool) (Verdict, float64) {
	// A request that was not loaded has the right output, and would make the others look better.
	confirmed := slices.DeleteFunc(slices.Clone(samples), func(s Sample) bool { return s.Load != Loaded })
	possible := slices.DeleteFunc(slices.Clone(samples), func(s Sample) bool { return s.Load == NotLoaded })
	counted := possible
	if len(confirmed) >= Prompts {
		counted = confirmed
	}
	distance := Of(counted)
	isFarOff := func(s Sample) bool { return s.Repeated > clearMismatch*scale(samples) }
	hasOutlier := slices.ContainsFunc(possible, isFarOff)
	switch {
	case len(possible) == 0:
		return Unconfirmed, distance
	case scale(counted) < minScale:
		return Insensitive, distance
	case len(counted) >= Prompts && distance >= clearMismatch:
		return Mismatch, distance
	case len(confirmed) >= Prompts && distance <= clearMatch && !hasOutlier:
		return Match, distance
	case !isLastRound:
		return Undecided, distance
	case len(counted) >= Prompts && distance >= Limit:
		return Mismatch, distance
	case hasOutlier:
		return Outlier, distance
	case len(confirmed) < Prompts:
		return Unconfirmed, distance
	}
	return Match, distance
}

// JudgeAll is Judge for requests that may rightly miss. If too few were loaded, their outputs still have to be right.
func JudgeAll(samples []Sample, isLastRound bool) (Verdict, float64) {
	verdict, distance := Judge(samples, isLastRound)
	if verdict != Unconfirmed {
		return verdict, distance
	}
	all := slices.Clone(samples)
	for i := range all {
		all[i].Load = Loaded
	}
	verdict, distance = Judge(all, isLastRound)
	if verdict == Match {
		return Unconfirmed, distance
	}
	return verdict, distance
}

// IsRounding reports whether a distance is as small as that of ordinary rounding errors.
func IsRounding(distance float64) bool { return distance <= clearMatch }

// ExceedsNoise reports whether the distance of a Mismatch is too large to be explained by noise, which is the distance
// of the same prompts without LMCache.
func ExceedsNoise(distance, noise float64) bool { return distance >= noiseMargin*noise }
