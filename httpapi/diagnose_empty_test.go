package httpapi

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

func TestEmptyFleet_IsExplainedByClosedPorts(t *testing.T) {
	for _, closed := range []bool{false, true} {
		r := newRig(t, func(o *Options) { o.EnginePortsClosed = closed })
		for name, got := range map[string]string{
			"diagnosis":              fmt.Sprint(r.diagnose(counting(0, 256), "").Reasons),
			"diagnosis of an engine": fmt.Sprint(r.diagnose(counting(0, 256), "a").Reasons),
			"status":                 r.get("/admin/status").Body.String(),
		} {
			if strings.Contains(got, "closed") != closed {
				t.Errorf("%s: got %s, want a mention of closed ports: %t", name, got, closed)
			}
		}
	}
}

func TestMiss_ClearedShortPromptIsReportedAsEvicted(t *testing.T) {
	r, prompt := newRig(t), counting(1, 4)
	key := chain(t, "builtin@0", prompt)[0]
	r.register("a", 0)
	r.admit("a", 0, registry.CPULocation, key)
	r.state.Registry().ApplyOps(registry.Ops{
		Stream: registry.StreamRef{WorkerRef: registry.WorkerRef{Instance: "a"}, Location: registry.CPULocation},
		Keys:   []registry.Key{registry.Key(key)}, Evict: registry.Bitmap{1},
	})
	for _, path := range []string{"/lookup", "/diagnose"} {
		got := r.post(path, lookupBody(prompt, "")).Body.String()
		if !strings.Contains(got, "all_evicted") || strings.Contains(got, "short_prompt") {
			t.Errorf("%s: got %s, want all_evicted instead of short_prompt", path, got)
		}
	}
}
