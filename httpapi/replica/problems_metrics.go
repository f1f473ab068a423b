package replica

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// This file exports the problems as metrics.

// problemCounts holds the number of findings with each code and severity.
type problemCounts map[problemSeries]int

type problemSeries struct {
	code     string
	severity problem.Severity
}

// countProblems returns the current counts. They include a zero for each declared type.
func (s *Server) countProblems() problemCounts {
	counts := problemCounts{}
	for _, t := range problem.Types() {
		for _, severity := range t.Severities() {
			counts[problemSeries{t.Code, severity}] = 0
		}
	}
	_, ofCluster := s.checkCluster()
	for _, f := range append(ofCluster, s.recentFleetProblems(s.Life)...) {
		counts[problemSeries{f.Code, problem.SeverityOf(f)}]++
	}
	return counts
}

// problemMetrics returns the collector of kvctrl_problems, and of the older gauges that each cover one area.
func (s *Server) problemMetrics() prometheus.Collector {
	type emitter = func(float64, ...string)
	areaGauge := func(name string, area *problem.Area, onlyOn Plane, subject string) scrape.Family[problemCounts] {
		return scrape.Family[problemCounts]{Name: name, Kind: scrape.Gauge, Labels: []string{"code"},
			Help: "The part of kvctrl_problems that concerns " + subject + ", without notices.",
			Values: func(counts problemCounts, emit emitter) {
				if onlyOn != "" && onlyOn != s.plane {
					return
				}
				for _, t := range problem.Types() {
					if t.Area == area && t.Severity == problem.Urgent {
						emit(float64(counts[problemSeries{t.Code, problem.Urgent}]), t.Code)
					}
				}
			}}
	}
	return scrape.New(s.countProblems, []scrape.Family[problemCounts]{
		{Name: "kvctrl_problems", Kind: scrape.Gauge, Labels: []string{"code", "severity"},
			Help: "Number of problems and notices that this replica reports, by code and severity: problem or " +
				"notice. Each affected server, pool or other subject counts once.",
			Values: func(counts problemCounts, emit emitter) {
				for series, count := range counts {
					emit(float64(count), series.code, string(series.severity))
				}
			}},
		{Name: "kvctrl_problem_alert_info", Kind: scrape.Gauge, Labels: []string{"code", "alertname"},
			Help: "1 for each alert that is specific to a problem. KvctrlProblem stays quiet while such an alert is " +
				"active.",
			Values: func(_ problemCounts, emit emitter) {
				for _, t := range problem.Types() {
					for _, alert := range t.Alerts {
						emit(1, t.Code, alert)
					}
				}
			}},
		areaGauge("kvctrl_coordinator_server_problems", problem.ServerSettings, Servers, "the settings of MP servers"),
		areaGauge("kvctrl_coordinator_storage_problems", problem.Storage, Servers, "L2 storage"),
		areaGauge("kvctrl_routing_problems", problem.Routing, "", "routing"),
	})
}
