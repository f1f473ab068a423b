package podmap

import (
	"cmp"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/scrape"
)

// maxNames is how many servers a Status names.
const maxNames = 10

// Status is what operators see of the map.
type Status struct {
	File    string `json:"file"`
	Servers int    `json:"servers"` // in use
	Pods    int    `json:"pods"`
	// Fault says why the newest version of the file is not in use, and Kubernetes why its pods
	// are not followed. What was known before stays.
	Fault      string `json:"fault,omitempty"`
	Kubernetes string `json:"kubernetes_fault,omitempty"`
	// Problems describes the pods that get no KV event port, although the file asks for one.
	Problems []string `json:"problems,omitempty"`
	// Unplaced counts the servers that discovery cannot assign engines to; Examples are the first.
	Unplaced int      `json:"unplaced_servers"`
	Examples []string `json:"unplaced_examples,omitempty"`
	// UsesKubernetes is true if the file has a kubernetes section.
	UsesKubernetes bool `json:"uses_kubernetes,omitempty"`
	// EmptySelectors are the selectors for engines that match no pod.
	EmptySelectors []string `json:"empty_selectors,omitempty"`
}

// Status returns what is now.
func (w *Watcher) Status() Status {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := Status{File: w.opts.File, Fault: w.fault, Problems: w.problems, Unplaced: len(w.unplaced),
		Examples: w.unplaced[:min(len(w.unplaced), maxNames)]}
	s.UsesKubernetes = len(w.fleets) > 0
	for _, f := range w.fleets {
		if f.engines.isEmpty() {
			s.EmptySelectors = append(s.EmptySelectors, f.Selector)
		}
		if err := cmp.Or(f.engines.failing(), f.servers.failing()); err != nil {
			s.Kubernetes = err.Error()
		}
	}
	if w.current != nil {
		s.Servers = len(w.current.Servers)
		for _, server := range w.current.Servers {
			s.Pods += len(server.Pods)
		}
		for _, servers := range w.current.multiNode {
			s.Pods -= len(servers) - 1 // Count the pod of a multi-node engine once.
		}
	}
	return s
}

// Metrics returns the metrics of the map.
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
