package cli

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// metricsPage generates the metrics reference from the /metrics responses of both ports.
func metricsPage(engines, servers []byte) string {
	controllerMetrics, coordinatorMetrics := parseMetrics(engines), parseMetrics(servers)
	var p markdownPage
	p.WriteString("# Metrics\n\n" +
		"Replicas serve Prometheus metrics at `GET /metrics` on ports 9000 and 9300. [Monitoring](../monitoring.md) " +
		"lists the ones to watch. The standard Go runtime and process metrics (`go_*`, `process_*`) are exported " +
		"too. Kafka metrics appear only with `--event-transport kafka`, and the metrics of a hash profile appear " +
		"after its first hit. `kvctrld relay` serves its own metrics at `/relay/metrics`.\n")
	for _, section := range []struct {
		title    string
		includes func(name string) bool
	}{
		{"Cluster metrics, both ports", func(name string) bool {
			return controllerMetrics[name] != nil && coordinatorMetrics[name] != nil
		}},
		{"In-process engines, port 9000", func(name string) bool { return coordinatorMetrics[name] == nil }},
		{"MP servers, port 9300", func(name string) bool { return controllerMetrics[name] == nil }},
	} {
		fmt.Fprintf(&p, "\n## %s\n", section.title)
		p.header("Metric", "Type", "Description")
		allMetrics := maps.Clone(controllerMetrics)
		maps.Copy(allMetrics, coordinatorMetrics)
		for _, name := range slices.Sorted(maps.Keys(allMetrics)) {
			if section.includes(name) {
				p.row(inlineCode(name), allMetrics[name].kind, allMetrics[name].help)
			}
		}
	}
	return p.String()
}

// metricDoc is the type and the help text of a Prometheus metric.
type metricDoc struct{ kind, help string }

// parseMetrics returns the metrics of a /metrics response by name, without the Go runtime and process metrics.
func parseMetrics(text []byte) map[string]*metricDoc {
	all := map[string]*metricDoc{}
	for line := range strings.Lines(string(text)) {
		words := strings.SplitN(strings.TrimSpace(line), " ", 4)
		if len(words) < 4 || words[0] != "#" || strings.HasPrefix(words[2], "go_") ||
			strings.HasPrefix(words[2], "process_") {
			continue
		}
		m := all[words[2]]
		if m == nil {
			m = new(metricDoc)
			all[words[2]] = m
		}
		if words[1] == "HELP" {
			m.help = words[3]
		} else {
			m.kind = words[3]
		}
	}
	return all
}
