package fsm

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestFSM_EffectsOfTheFirstRelease tests that at format level 1, generated logs still produce the digests that the
// first release recorded. Only odd seeds stay at that level.
func TestFSM_EffectsOfTheFirstRelease(t *testing.T) {
	var got strings.Builder
	for seed := uint64(1); seed < 100; seed += 2 {
		f := newPopulatedFSM(t, seed, 600)
		fmt.Fprintf(&got, "%d %s\n", seed, f.Registry().Digest())
	}
	file := filepath.Join("testdata", "effects.level1.golden")
	if *update {
		if err := os.WriteFile(file, []byte(got.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	wrong := 0
	wants := strings.Split(string(want), "\n")
	for i, line := range strings.Split(got.String(), "\n") {
		if i >= len(wants) || line != wants[i] {
			wrong++
		}
	}
	if wrong > 0 {
		t.Errorf("got %d of %d digests that differ from the first release, want 0; new effects need a new level",
			wrong, len(wants)-1)
	}
}
