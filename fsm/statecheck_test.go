package fsm

import (
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/registry"
)

// TestHashContents_IsFixedByTheScheme tests that a state's hash does not change within a statecheck.Scheme, because
// different builds compare it. If this test fails, increase the scheme and add the new hash.
func TestHashContents_IsFixedByTheScheme(t *testing.T) {
	want := map[int]string{1: "621713715a11a64dcbe1aeeeb505ec88"}[statecheck.Scheme]
	for _, shards := range []int{1, 16} {
		f := New(Options{Registry: registry.Options{Shards: shards}})
		f.ApplyBatch(generateLog(1, 500))
		state, err := f.Capture()
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprintf("%x", state.HashContents(t.Context())); got != want {
			t.Errorf("%d shards: got %s, want %s", shards, got, want)
		}
		state.Release()
	}
}
