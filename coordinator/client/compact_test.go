package client

import (
	"math"
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestCompact_ExpandsToTheSamePrompt(t *testing.T) {
	for _, tokens := range [][]int64{{}, {0, 127, 128, 128_000, math.MaxUint32, math.MaxInt64, -1, math.MinInt64}} {
		want := plan.Prompt{Model: "m", WorldSize: 2, Tokens: tokens, Salt: "s"}
		if got := Compact(want).Expand(); !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
}
