package replica

import (
	"fmt"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// LimitMetrics returns the gauges PREFIXlimit_usage and PREFIXlimit_max, with one series for each limit.
func LimitMetrics[Sample any](prefix string, usage func(Sample) []limits.Usage) []scrape.Family[Sample] {
	gauge := func(name, help string, value func(limits.Usage) int64) scrape.Family[Sample] {
		return scrape.Family[Sample]{Name: prefix + name, Help: help, Kind: scrape.Gauge, Labels: []string{"limit"},
			Values: func(sample Sample, emit func(float64, ...string)) {
				for _, u := range usage(sample) {
					emit(float64(value(u)), u.Name)
				}
			}}
	}
	return []scrape.Family[Sample]{
		gauge("limit_usage", "Current usage of each limit of this port's plane.",
			func(u limits.Usage) int64 { return u.Used }),
		gauge("limit_max", "Value of each limit of this port's plane. Requests beyond it wait or are rejected.",
			func(u limits.Usage) int64 { return u.Max }),
	}
}

// AddLimitProblems adds a problem for each limit that is nearly or fully used.
func AddLimitProblems(all []limits.Usage, problems *Problems) {
	for _, u := range all {
		if !u.IsHigh() {
			continue
		}
		amount := fmt.Sprintf("%d of %d %s", u.Used, u.Max, u.Subject)
		if strings.HasSuffix(u.Name, "_bytes") {
			amount = fmt.Sprintf("%s of %s for %s", bytesize.Format(u.Used), bytesize.Format(u.Max), u.Subject)
		}
		problems.AddFinding(problem.LimitNearlyReached.Newf("the limit %s is %d%% used (%s); at the limit, %s",
			u.Name, u.Used*100/u.Max, amount, u.Effect).WithAdvice(u.Advice))
	}
}
