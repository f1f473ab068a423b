package replica

import (
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

func TestLevelFeatures_CoverEveryLevel(t *testing.T) {
	for level := registry.Level2; level <= registry.NewestLevel; level++ {
		if levelFeatures[level] == "" {
			t.Errorf("levelFeatures does not say what level %d enables", level)
		}
	}
}
