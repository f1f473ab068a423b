package replica

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestDescribeDrop_NamesEveryOpenCause(t *testing.T) {
	for _, tt := range []struct {
		drop  hitrate.Drop
		plane Plane
		want  string
	}{
		{hitrate.Drop{Cause: hitrate.Routing}, Engines, "routing"},
		{hitrate.Drop{Cause: hitrate.Routing}, Servers, "routing"},
		{hitrate.Drop{Cause: hitrate.Restarts}, Servers, "restarts"},
		{hitrate.Drop{Cause: hitrate.NewPrompts}, Engines, "new prompts"},
		{hitrate.Drop{Cause: hitrate.NewPrompts, MayBeRouting: true}, Engines, "new prompts or routing"},
		{hitrate.Drop{Cause: hitrate.NewPrompts}, Servers, "new prompts or evictions"},
	} {
		if got := DescribeDrop(tt.drop, tt.plane, nil).Detail; !strings.Contains(got, "because of "+tt.want+": ") {
			t.Errorf("%s: got %q, want the cause %q", tt.plane, got, tt.want)
		}
	}
}
