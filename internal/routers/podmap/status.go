package podmap

import (
	"cmp"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// maxExamples is the maximum length of Status.Examples.
const maxExamples = 10

// Status summarizes the size of the current map and the errors of its sources, for health checks and metrics.
type Status struct {
	// File is the path of the pod map file.
	File string `json:"file"`
	// Servers is the number of instances in the current map.
	Servers int `json:"servers"`
	// Pods is the number of distinct pods in the current map.
	Pods int `json:"pods"`
	// Fault is the error that made the latest version of the file invalid, or "". The last valid version stays in use.
	Fault string `json:"fault,omitempty"`
	// Kubernetes is the error of a failing pod list or watch, or "". The last known pods stay in use.
	Kubernetes string `json:"kubernetes_fault,omitempty"`
	// Problems describes the pods that get no KV event port, although the file configures one.
	Problems []string `json:"problems,omitempty"`
	// Unplaced is the number of registered instances to which discovery cannot assign engines.
	Unplaced int `json:"unplaced_servers"`
	// Examples holds the IDs of the first ten instances that Unplaced counts.
	Examples []string `json:"unplaced_examples,omitempty"`
	// UsesKubernetes is true if the file has a kubernetes section.
	UsesKubernetes bool `json:"uses_kubernetes,omitempty"`
	// EmptySelectors lists the engine label selectors that match no pod.
	EmptySelectors []string `json:"empty_selectors,omitempty"`
}

// Status returns the size of the current map, and the current errors of the file and of Kubernetes discovery.
func (w *Watcher) Status() Status {
	w.mu.Lock()
	defer w.mu.Unlock()
	status := Status{
		File:           w.opts.File,
		Fault:          w.fileError,
		Problems:       w.problems,
		Unplaced:       len(w.unassigned),
		Examples:       w.unassigned[:min(len(w.unassigned), maxExamples)],
		UsesKubernetes: len(w.discoverers) > 0,
	}
	for _, d := range w.discoverers {
		if d.engines.isEmpty() {
			status.EmptySelectors = append(status.EmptySelectors, d.config.engineSelector)
		}
		if err := cmp.Or(d.engines.syncError(), d.servers.syncError()); err != nil {
			status.Kubernetes = err.Error()
		}
	}
	if w.current != nil {
		status.Servers = len(w.current.Servers)
		for _, server := range w.current.Servers {
			status.Pods += len(server.Pods)
		}
		for _, servers := range w.current.multiNode {
			status.Pods -= len(servers) - 1 // Count the pod of a multi-node engine once.
		}
	}
	return status
}

// Metrics returns a Prometheus collector that exports Status as the kvctrl_kv_events_map_* metrics.
func (w *Watcher) Metrics() prometheus.Collector {
	return scrape.New(w.Status, []scrape.Family[Status]{
		scrape.One("kvctrl_kv_events_map_servers",
			"Number of engines and MP servers for which the --kv-events-map file lists pods.",
			scrape.Gauge, func(s Status) float64 { return float64(s.Servers) }),
		scrape.One("kvctrl_kv_events_map_pods", "Pods in the pod map (--kv-events-map).", scrape.Gauge,
			func(s Status) float64 { return float64(s.Pods) }),
		scrape.One("kvctrl_kv_events_map_unplaced_servers",
			"Number of registered cache servers whose address matches no Kubernetes pod or node, or whose node's "+
				"engines are all assigned to another server.", scrape.Gauge,
			func(s Status) float64 { return float64(s.Unplaced) }),
		{Name: "kvctrl_kv_events_map_failing", Help: "1 while the pod map is stale, by source: " +
			"the latest version of the file is invalid, or pods cannot be listed from Kubernetes.", Kind: scrape.Gauge,
			Labels: []string{"source"},
			Values: func(s Status, emit func(float64, ...string)) {
				emit(scrape.Flag(s.Fault != ""), "file")
				emit(scrape.Flag(s.Kubernetes != ""), "kubernetes")
			}},
	})
}
