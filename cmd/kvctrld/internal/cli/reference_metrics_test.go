package cli

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// metricsPage generates the metrics reference from the /metrics responses of both ports and of an agent.
func metricsPage(engines, servers, agent []byte) string {
	controllerMetrics, coordinatorMetrics := parseMetrics(engines), parseMetrics(servers)
	var p markdownPage
	p.WriteString("# Metrics\n\n" +
		"Replicas serve Prometheus metrics at `GET /metrics` on ports 9000 and 9300. [Monitoring](../monitoring.md) " +
		"lists the ones to watch. The standard Go runtime and process metrics (`go_*`, `process_*`) are exported " +
		"too. The [Kafka transport](../mp/reference/kafka.md) adds metrics of its own. A metric with labels may " +
		"have no series until something has been counted.\n")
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
		allMetrics := maps.Clone(controllerMetrics)
		maps.Copy(allMetrics, coordinatorMetrics)
		maps.DeleteFunc(allMetrics, func(name string, _ *metricDoc) bool { return !section.includes(name) })
		p.metrics(allMetrics)
	}
	p.WriteString("\n## Agent\n\n`kvctrld agent` serves these at `/metrics` on its `--metrics-listen` address. " +
		"The agent and `kvctrld relay` also serve `kvctrl_relay_*` at `/relay/metrics` on their main port.\n\n")
	p.metrics(parseMetrics(agent))
	return p.String()
}

func (p *markdownPage) metrics(byName map[string]*metricDoc) {
	p.header("Metric", "Type", "Labels", "Description")
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		m := byName[name]
		p.row(inlineCode(name), m.kind, strings.Join(m.labels, ", "), m.help)
	}
}

// metricDoc describes a Prometheus metric.
type metricDoc struct {
	kind, help string
	labels     []string // as inline code
}

var labelPattern = regexp.MustCompile(`(\w+)="(?:[^"\\]|\\.)*"`)

// addLabels adds the labels of a sample, except those that make up a histogram or a summary.
func (m *metricDoc) addLabels(sample string) {
	for _, match := range labelPattern.FindAllStringSubmatch(sample, -1) {
		if label := inlineCode(match[1]); !oneOf(match[1], "le", "quantile") && !slices.Contains(m.labels, label) {
			m.labels = append(m.labels, label)
		}
	}
}

// parseMetrics returns the metrics of a /metrics response by name, without the Go runtime and process metrics.
func parseMetrics(text []byte) map[string]*metricDoc {
	all := map[string]*metricDoc{}
	var m *metricDoc // the metric to which the following samples belong
	for line := range strings.Lines(string(text)) {
		if !strings.HasPrefix(line, "#") && m != nil {
			m.addLabels(line)
			continue
		}
		words := strings.SplitN(strings.TrimSpace(line), " ", 4)
		if len(words) < 4 || words[0] != "#" || strings.HasPrefix(words[2], "go_") ||
			strings.HasPrefix(words[2], "process_") {
			m = nil
			continue
		}
		if m = all[words[2]]; m == nil {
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
