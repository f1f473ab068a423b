package directory

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestUsedFamilies_LeavesOutThoseOfOtherBatches(t *testing.T) {
	b := Batch{
		Families: []chunks.Family{{Model: "a"}, {Model: "another server's"}, {Model: "b"}},
		Runs:     []chunks.Run{{Family: 2}, {Family: 0}, {Family: 2}},
	}
	if got, want := b.usedFamilies(), []chunks.Family{{Model: "b"}, {Model: "a"}}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
