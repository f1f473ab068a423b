package diagnose

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// A restored worker cannot sync until it reaches the cluster, which may take an operator.
func TestWorkerProblem_SaysWhatASyncIsWaitingFor(t *testing.T) {
	for isRestored, want := range map[bool]string{false: "no action needed", true: "load balancer"} {
		worker := registry.WorkerInfo{Liveness: registry.Alive, SyncState: registry.SyncWanted, Unverified: isRestored}
		if got := workerProblem(worker, time.Time{}); got.Urgent || !strings.Contains(got.Advice, want) {
			t.Errorf("restored=%t: got %+v, want a notice with %q", isRestored, got, want)
		}
	}
}

func TestReportOverdueSync(t *testing.T) {
	for name, tt := range map[string]struct {
		change     func(*registry.WorkerInfo)
		isReported bool
	}{
		"waiting":                {func(*registry.WorkerInfo) {}, true},
		"nothing was lost":       {func(w *registry.WorkerInfo) { w.Locations[0].Lossy = false }, false},
		"no sync repairs a disk": {func(w *registry.WorkerInfo) { w.Locations[0].Location = "Disk" }, false},
		"reported as suspect":    {func(w *registry.WorkerInfo) { w.Liveness = registry.Suspect }, false},
		"reported as failing":    {func(w *registry.WorkerInfo) { w.SyncFailures = 1 }, false},
		"not seen since restore": {func(w *registry.WorkerInfo) { w.Unverified = true }, false},
	} {
		worker := registry.WorkerInfo{Liveness: registry.Alive, SyncState: registry.SyncWanted,
			Locations: []registry.LocationInfo{{Location: registry.CPULocation, Lossy: true}}}
		tt.change(&worker)
		var got []problem.Finding
		ReportOverdueSync(registry.InstanceInfo{Workers: []registry.WorkerInfo{worker, worker}}, time.Time{},
			func(f problem.Finding) { got = append(got, f) })
		if len(got) > 1 || (len(got) == 1) != tt.isReported {
			t.Errorf("%s: got %v, want one report: %t", name, got, tt.isReported)
		}
	}
}
