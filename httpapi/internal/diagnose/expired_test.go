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
	reg.RaiseLevel(registry.NewestLevel)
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

func TestReportExpired_EndsWithADeregistration(t *testing.T) {
	reg, now := registry.New(registry.Options{Shards: 1}), time.Unix(1e9, 0)
	reg.RaiseLevel(registry.NewestLevel)
	workers := []registry.WorkerRef{{Instance: "a"}, {Instance: "a", Worker: 1}, {Instance: "b"}}
	for _, worker := range workers {
		reg.Register(registry.Registration{WorkerRef: worker, At: 1})
	}
	reg.ApplyLivenessReport(registry.LivenessReport{At: registry.Micros(now.UnixMicro()), Expired: workers})
	reg.Deregister(workers[0], 1)

	var got []string
	ReportExpired(reg, nil, now, func(f problem.Finding) { got = append(got, f.Name) })
	if len(got) != 1 || got[0] != "b" {
		t.Errorf("got the expired engines %q, want only b", got)
	}
}
