package engines

import (
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }
