package diagnose

import (
	"strings"
	"testing"
	"time"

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
