package diagnose

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// expiredReportTime is how long an expired engine is reported. Without the plugin, a scale-in cannot be
	// told from a crash, so the report must end by itself.
	expiredReportTime = time.Hour
	// replacementLead is how long before an engine expires its replacement may have registered. It is twice the
	// default worker timeout.
	replacementLead = 10 * time.Minute
)

// ReportExpired calls add for each engine that has recently lost a worker by expiry, unless the worker has returned.
// engines are the registered engines. The problem is only a notice if one of them is new enough to be a replacement.
func ReportExpired(reg *registry.Registry, engines []registry.InstanceInfo, now time.Time, add func(problem.Finding)) {
	departures := reg.DepartedSince(registry.Micros(now.Add(-expiredReportTime).UnixMicro()))
	if len(departures) == 0 {
		return
	}
	hasDeparted := map[string]bool{}
	for _, d := range departures {
		hasDeparted[d.Instance] = true
	}
	var starts []registry.Micros // of the engines that have not been counted as replacements, in ascending order
	for _, engine := range engines {
		if hasDeparted[engine.Instance] {
			continue // It has taken its own place.
		}
		start := engine.Workers[0].Registered
		for _, w := range engine.Workers {
			start = min(start, w.Registered)
		}
		starts = append(starts, start)
	}
	slices.Sort(starts)

	seen := map[string]bool{}
	for _, departure := range departures { // newest first
		if seen[departure.Instance] {
			continue
		}
		if _, hasReturned := reg.Worker(departure.WorkerRef); hasReturned {
			continue
		}
		seen[departure.Instance] = true
		if departure.Why != registry.DepartedExpired {
			continue
		}
		age := now.Sub(time.UnixMicro(int64(departure.At)))
		expired := problem.WorkerExpired.New("expired " + replica.Ago(age) + " ago without deregistering")
		earliest := departure.At - registry.Micros(replacementLead.Microseconds())
		if n := len(starts); n > 0 && starts[n-1] >= earliest {
			starts = starts[:n-1]
			expired = expired.NoticeIf(true).WithAdvice("no action needed if one of the new engines has replaced it")
		}
		add(expired.Of(problem.Engine, departure.Instance))
	}
}
