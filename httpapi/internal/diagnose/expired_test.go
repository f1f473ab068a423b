package diagnose

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

func TestReportExpired_CountsAWholeFleetForAnHour(t *testing.T) {
	const engines, ranks = 312, 8
	reg, outage := registry.New(registry.Options{Shards: 1}), time.Unix(1e9, 0)
	report := registry.LivenessReport{At: registry.Micros(outage.UnixMicro())}
	for i := range int64(engines * ranks) {
		worker := registry.WorkerRef{Instance: fmt.Sprint(i / ranks), Worker: i % ranks}
		reg.Register(registry.Registration{WorkerRef: worker, At: 1})
		report.Expired = append(report.Expired, worker)
	}
	reg.ApplyLivenessReport(report)
	for age, want := range map[time.Duration]int{59 * time.Minute: engines, 61 * time.Minute: 0} {
		got := 0
		ReportExpired(reg, nil, outage.Add(age), func(problem.Finding) { got++ })
		if got != want {
			t.Errorf("after %s: got %d expired engines, want %d", age, got, want)
		}
	}
}
