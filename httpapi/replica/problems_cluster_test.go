package replica

import (
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

func TestLevelFeatures_CoverEveryLevel(t *testing.T) {
	for level := registry.Level2; level <= registry.NewestLevel; level++ {
		if levelFeatures[level] == "" {
			t.Errorf("got no entry for level %d in levelFeatures, want one that says what it enables", level)
		}
	}
}
