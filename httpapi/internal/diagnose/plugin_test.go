package diagnose

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

func missingPlugins(reg *registry.Registry) (findings []problem.Finding) {
	ReportMissingPlugins(reg, reg.Instances(), func(f problem.Finding) { findings = append(findings, f) })
	return findings
}

func TestReportMissingPlugins(t *testing.T) {
	sendEvent := func(reg *registry.Registry) {
		w := registry.WorkerRef{Instance: "a", Worker: 7}
		reg.ApplyOps(registry.Ops{Stream: registry.StreamRef{WorkerRef: w, Location: registry.CPULocation},
			Keys: []registry.Key{1}})
	}
	for _, tt := range []struct {
		name    string
		level   int
		plugins []bool // by rank
		then    func(*registry.Registry)
		want    string
	}{
		{name: "all ranks have it", level: registry.NewestLevel, plugins: []bool{true, true}},
		{name: "no rank has it", level: registry.NewestLevel, plugins: []bool{false, false}, want: "not active, so"},
		{name: "one rank lacks it", level: registry.Level9, plugins: []bool{true, false}, want: "on rank 1, so"},
		{name: "two ranks lack it", level: registry.NewestLevel, plugins: []bool{false, true, false},
			want: "on ranks 0, 2, so"},
		{name: "events precede a registration", level: registry.NewestLevel, plugins: []bool{true}, then: sendEvent},
		{name: "restored from a backup", level: registry.NewestLevel, plugins: []bool{true},
			then: func(reg *registry.Registry) { reg.MarkAllLossy(1) }},
		{name: "the level does not record it", level: registry.Level8, plugins: []bool{true}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			reg := registry.New(registry.Options{Shards: 1})
			reg.RaiseLevel(tt.level)
			for rank, plugin := range tt.plugins {
				w := registry.WorkerRef{Instance: "a", Worker: int64(rank)}
				reg.Register(registry.Registration{WorkerRef: w, Plugin: plugin})
			}
			if tt.then != nil {
				tt.then(reg)
			}
			got := missingPlugins(reg)
			if tt.want == "" {
				if len(got) > 0 {
					t.Errorf("got %+v, want no findings", got)
				}
				return
			}
			if len(got) != 1 || !got[0].Urgent || got[0].Name != "a" || !strings.Contains(got[0].Detail, tt.want) ||
				!strings.Contains(got[0].Advice, "VLLM_PLUGINS") {
				t.Errorf("got %+v, want one problem of engine a with %q and advice on VLLM_PLUGINS", got, tt.want)
			}
		})
	}
}

// An engine that registers while its cluster is forming is recorded without the plugin until its next heartbeat.
func TestReportMissingPlugins_WaitsForAHeartbeat(t *testing.T) {
	reg := registry.New(registry.Options{Shards: 1})
	healthy := registry.Registration{WorkerRef: registry.WorkerRef{Instance: "healthy"}, Plugin: true}
	reg.Register(healthy)
	reg.Register(registry.Registration{WorkerRef: registry.WorkerRef{Instance: "unmodified"}})
	reg.RaiseLevel(registry.NewestLevel)

	var tracker problem.Tracker
	var reported []problem.Finding
	for second := range int64(60) {
		if second == 40 {
			healthy.ByHeartbeat, healthy.At = true, 40e6
			reg.Register(healthy)
		}
		reported = tracker.Lasting(missingPlugins(reg), time.Unix(second, 0))
		for _, f := range reported {
			if f.Name == "healthy" {
				t.Fatalf("after %d s, got %+v", second, f)
			}
		}
	}
	if len(reported) != 1 {
		t.Errorf("after a minute, got %+v, want the unmodified engine", reported)
	}
}
