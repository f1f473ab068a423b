package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// metricsPage lists the metrics of both ports, from the text that Prometheus reads.
func metricsPage(engines, servers []byte) string {
	one, two := metricsOf(engines), metricsOf(servers)
	var p page
	p.WriteString("# Metrics\n\n" +
		"Replicas serve Prometheus metrics at `GET /metrics` on ports 9000 and 9300. [Monitoring](../monitoring.md) " +
		"lists the ones to watch. The standard Go runtime and process metrics (`go_*`, `process_*`) are exported " +
		"too. Kafka metrics appear only with `--event-transport kafka`, and the metrics of a hash profile appear " +
		"after its first hit. `kvctrld relay` serves its own metrics at `/relay/metrics`.\n")
	for _, part := range []struct {
		title string
		in    func(name string) bool
	}{
		{"Cluster metrics, both ports", func(name string) bool { return one[name] != nil && two[name] != nil }},
		{"In-process engines, port 9000", func(name string) bool { return two[name] == nil }},
		{"MP servers, port 9300", func(name string) bool { return one[name] == nil }},
	} {
		fmt.Fprintf(&p, "\n## %s\n", part.title)
		p.head("Metric", "Type", "Description")
		both := maps.Clone(one)
		maps.Copy(both, two)
		for _, name := range slices.Sorted(maps.Keys(both)) {
			if part.in(name) {
				p.row(code(name), both[name].kind, both[name].help)
			}
		}
	}
	return p.String()
}

type metric struct{ kind, help string }

func metricsOf(text []byte) map[string]*metric {
	all := map[string]*metric{}
	for line := range strings.Lines(string(text)) {
		words := strings.SplitN(strings.TrimSpace(line), " ", 4)
		if len(words) < 4 || words[0] != "#" || strings.HasPrefix(words[2], "go_") ||
			strings.HasPrefix(words[2], "process_") {
			continue
		}
		m := all[words[2]]
		if m == nil {
			m = new(metric)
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
