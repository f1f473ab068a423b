package relay

import (
	"os"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
)

func TestMain(m *testing.M) {
	if os.Getenv(childDirEnv) != "" {
		os.Exit(runChildRelay())
	}
	leaks.Main(m)
}
