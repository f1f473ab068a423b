package distance

import (
	"math"
	"slices"
	"testing"
)

func TestDifference(t *testing.T) {
	reference := Output{"a": -1, "b": -2, "c": -3, "d": -4, "e": -5, "f": -6}
	for _, tt := range []struct {
		name  string
		other Output
		want  float64
	}{
		{"equal", reference, 0},
		{"only the likeliest five count", Output{"a": -1.5, "b": -1.5, "c": -3, "d": -4, "e": -5, "f": -9}, 0.2},
		{"a missing token is as likely as the last", Output{"a": -1, "b": -2, "c": -3, "d": -4, "x": -10}, 1},
		{"an impossible token is capped", Output{"a": -1, "b": -2, "c": -3, "d": -4, "e": -9999}, 4},
	} {
		if got := Difference(reference, tt.other); math.Abs(got-tt.want) > 1e-9 {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestJudge(t *testing.T) {
	// group describes samples that have the same distance and load.
	type group struct {
		count    int
		distance float64
		load     Load
	}
	samples := func(groups ...group) (all []Sample) {
		const unrelated = 2 // The distance is the ratio of Repeated to Unrelated.
		for _, g := range groups {
			sample := Sample{Repeated: g.distance * unrelated, Unrelated: unrelated, Load: g.load}
			all = append(all, slices.Repeat([]Sample{sample}, g.count)...)
		}
		return all
	}
	for _, tt := range []struct {
		name                string
		samples             []Sample
		wantFirst, wantLast Verdict // if this is the first round, and if it is the last
	}{
		{
			name:      "rounding",
			samples:   samples(group{count: 8, distance: 0.04, load: Loaded}),
			wantFirst: Match, wantLast: Match,
		},
		{
			name:      "just below the limit",
			samples:   samples(group{count: 8, distance: 0.19, load: Loaded}),
			wantFirst: Undecided, wantLast: Match,
		},
		{
			name:      "just above the limit",
			samples:   samples(group{count: 8, distance: 0.21, load: Loaded}),
			wantFirst: Undecided, wantLast: Mismatch,
		},
		{
			name:      "garbage",
			samples:   samples(group{count: 8, distance: 1, load: Loaded}),
			wantFirst: Mismatch, wantLast: Mismatch,
		},
		{
			name:      "garbage on a busy engine",
			samples:   samples(group{count: 8, distance: 1, load: MaybeLoaded}),
			wantFirst: Mismatch, wantLast: Mismatch,
		},
		{
			name: "one wrong prompt",
			samples: samples(
				group{count: 15, distance: 0, load: Loaded},
				group{count: 1, distance: 1, load: Loaded},
			),
			wantFirst: Undecided, wantLast: Outlier,
		},
		{
			name: "one wrong and unconfirmed",
			samples: samples(
				group{count: 8, distance: 0, load: Loaded},
				group{count: 1, distance: 1, load: MaybeLoaded},
			),
			wantFirst: Undecided, wantLast: Outlier,
		},
		{
			name: "misses do not dilute",
			samples: samples(
				group{count: 8, distance: 0.3, load: Loaded},
				group{count: 8, distance: 0, load: NotLoaded},
			),
			wantFirst: Undecided, wantLast: Mismatch,
		},
		{
			name: "possible misses do not dilute",
			samples: samples(
				group{count: 8, distance: 0.3, load: Loaded},
				group{count: 8, distance: 0, load: MaybeLoaded},
			),
			wantFirst: Undecided, wantLast: Mismatch,
		},
		{
			name: "too few loads",
			samples: samples(
				group{count: 7, distance: 0, load: Loaded},
				group{count: 9, distance: 0, load: MaybeLoaded},
			),
			wantFirst: Undecided, wantLast: Unconfirmed,
		},
		{
			name:      "no load",
			samples:   samples(group{count: 8, distance: 0, load: NotLoaded}),
			wantFirst: Unconfirmed, wantLast: Unconfirmed,
		},
		{
			name:      "noise without a load",
			samples:   samples(group{count: 8, distance: 1, load: NotLoaded}),
			wantFirst: Unconfirmed, wantLast: Unconfirmed,
		},
		{
			name:      "constant output",
			samples:   slices.Repeat([]Sample{{Load: Loaded}}, 8),
			wantFirst: Insensitive, wantLast: Insensitive,
		},
	} {
		first, _ := Judge(tt.samples, false)
		last, _ := Judge(tt.samples, true)
		if first != tt.wantFirst || last != tt.wantLast {
			t.Errorf("%s: got the verdicts %d and %d, want %d and %d",
				tt.name, first, last, tt.wantFirst, tt.wantLast)
		}
	}
}
