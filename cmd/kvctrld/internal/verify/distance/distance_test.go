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
	samples := func(n int, distance float64, load Load) []Sample {
		return slices.Repeat([]Sample{{Repeated: 2 * distance, Unrelated: 2, Load: load}}, n)
	}
	for _, tt := range []struct {
		name        string
		samples     []Sample
		first, last Verdict // if this is the first round, and if it is the last
	}{
		{"rounding", samples(8, 0.04, Loaded), Match, Match},
		{"just below the limit", samples(8, 0.19, Loaded), Undecided, Match},
		{"just above the limit", samples(8, 0.21, Loaded), Undecided, Mismatch},
		{"garbage", samples(8, 1, Loaded), Mismatch, Mismatch},
		{"garbage on a busy engine", samples(8, 1, MaybeLoaded), Mismatch, Mismatch},
		{"one wrong prompt", append(samples(15, 0, Loaded), samples(1, 1, Loaded)...), Undecided, Outlier},
		{"one wrong and unconfirmed", append(samples(8, 0, Loaded), samples(1, 1, MaybeLoaded)...), Undecided, Outlier},
		{"misses do not dilute", append(samples(8, 0.3, Loaded), samples(8, 0, NotLoaded)...), Undecided, Mismatch},
		{"nor do possible ones", append(samples(8, 0.3, Loaded), samples(8, 0, MaybeLoaded)...), Undecided, Mismatch},
		{"too few loads", append(samples(7, 0, Loaded), samples(9, 0, MaybeLoaded)...), Undecided, Unconfirmed},
		{"no load", samples(8, 0, NotLoaded), Unconfirmed, Unconfirmed},
		{"noise without a load", samples(8, 1, NotLoaded), Unconfirmed, Unconfirmed},
		{"constant output", slices.Repeat([]Sample{{Load: Loaded}}, 8), Insensitive, Insensitive},
	} {
		first, _ := Judge(tt.samples, false)
		last, _ := Judge(tt.samples, true)
		if first != tt.first || last != tt.last {
			t.Errorf("%s: got the verdicts %d and %d, want %d and %d", tt.name, first, last, tt.first, tt.last)
		}
	}
}
