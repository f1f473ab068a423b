package fsm

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// At the first release's format level, every entry has the effect that this release gives
// it: scripts of entries lead to the states that it recorded. Only odd seeds stay at that
// level. writeScript must not change for them; another script goes beside it.
func TestFSM_EffectsOfTheFirstRelease(t *testing.T) {
	var got strings.Builder
	for seed := uint64(1); seed < 100; seed += 2 {
		f := applied(t, seed, 600)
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
		t.Errorf("%d of %d states are not those of the first release: an effect has changed below its format level",
			wrong, len(wants)-1)
	}
}
