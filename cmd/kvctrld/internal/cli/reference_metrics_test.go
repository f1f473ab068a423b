package cli

import (
	"maps"
	"regexp"
	"slices"
	"strings"
)

// metricsPage generates the reference of port 9000's metrics, given those of both ports.
func metricsPage(controller, coordinator map[string]*metricDoc) string {
	var p markdownPage
	p.WriteString("# Metrics\n\n" +
		"Replicas serve Prometheus metrics at `GET /metrics` on port 9000. [Monitoring](../monitoring.md) lists the " +
		"ones to watch. The standard Go runtime and process metrics (`go_*`, `process_*`) are exported too. A metric " +
		"with labels may have no series until something has been counted. " +
		"[MP servers](../mp/reference/metrics.md) have their own metrics on port 9300.\n")
	engines := withoutMetrics(controller, coordinator)
	p.WriteString("\n## Cluster\n\n")
	p.metrics(withoutMetrics(controller, engines))
	p.WriteString("\n## Engines\n\n")
	p.metrics(engines)
	return p.String()
}

// serverMetricsPage generates the reference of the metrics that only port 9300 and the agent have.
func serverMetricsPage(controller, coordinator, agent map[string]*metricDoc) string {
	var p markdownPage
	p.WriteString("# Metrics of MP servers\n\n" +
		"Port 9300 serves these at `GET /metrics`, along with the [metrics of the cluster](metrics.md#cluster). " +
		"[Monitoring MP servers](../mp/monitoring.md) lists the ones to watch, and the " +
		"[Kafka transport](../mp/reference/kafka.md) adds metrics of its own.\n\n" +
		"Every replica reports the `_tokens_total` counters for the whole fleet. Its prefetch metrics count only " +
		"the requests that it has received itself, and the `prefix_store` metrics describe its own " +
		"[prefix store](../mp/reference/prefix-store.md).\n\n" +
		"Each histogram is also exported in LMCache's form, as three counters whose names end in `_sum_total`, " +
		"`_count_total` and `_bucket_total`. The last holds the cumulative buckets, with the upper bound in the " +
		"label `le`.\n\n")
	own := withoutHistogramCounters(withoutMetrics(coordinator, controller))
	var alwaysZero []string
	for _, name := range slices.Sorted(maps.Keys(own)) {
		m := *own[name]
		m.help = saidInIntroduction.Replace(m.help)
		own[name] = &m
		if strings.HasPrefix(name, "lmcache_") && strings.Contains(m.help, ". Always 0") {
			alwaysZero = append(alwaysZero, inlineCode(name))
			delete(own, name)
		}
	}
	p.metrics(own)
	p.WriteString("\nThese metrics exist only for LMCache's dashboards, and are always 0. Their help texts say why, " +
		"or what to use instead: " + strings.Join(alwaysZero, ", ") + ".\n")
	p.WriteString("\n## Agent\n\n`kvctrld agent` serves these at `/metrics` on its `--metrics-listen` address. " +
		"The agent and `kvctrld relay` also serve `kvctrl_relay_*` at `/relay/metrics` on their main port.\n\n")
	p.metrics(agent)
	return p.String()
}

func withoutMetrics(all, omitted map[string]*metricDoc) map[string]*metricDoc {
	rest := maps.Clone(all)
	maps.DeleteFunc(rest, func(name string, _ *metricDoc) bool { return omitted[name] != nil })
	return rest
}

// saidInIntroduction removes what several help texts repeat, and the page of MP servers says once.
var saidInIntroduction = strings.NewReplacer(
	" All replicas report the whole fleet.", "",
	" (this replica's on-disk store of token IDs)", "",
)

// withoutHistogramCounters omits the counters that repeat a histogram under LMCache's names.
func withoutHistogramCounters(all map[string]*metricDoc) map[string]*metricDoc {
	rest := maps.Clone(all)
	for name, m := range all {
		if m.kind != "histogram" {
			continue
		}
		for _, suffix := range []string{"_sum_total", "_count_total", "_bucket_total"} {
			delete(rest, name+suffix)
		}
	}
	return rest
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
		words := strings.SplitN(strings.TrimSpace(line), " ", 4) // "# HELP name text" or "# TYPE name kind"
		if len(words) < 4 || words[0] != "#" {
			m = nil
			continue
		}
		keyword, name, value := words[1], words[2], words[3]
		if strings.HasPrefix(name, "go_") || strings.HasPrefix(name, "process_") {
			m = nil
			continue
		}
		m = all[name]
		if m == nil {
			m = new(metricDoc)
			all[name] = m
		}
		if keyword == "HELP" {
			m.help = value
		} else {
			m.kind = value
		}
	}
	return all
}
