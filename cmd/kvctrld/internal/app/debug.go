package app

import (
	"net/http"
	"net/http/pprof"

	"github.com/prometheus/client_golang/prometheus"
)

// newProfiler returns the handler for /debug/pprof/. The REST servers control access to it.
//
// Importing net/http/pprof registers its handlers with http.DefaultServeMux. The import is in this package so that
// programs that import httpapi do not expose profiles by accident.
func newProfiler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/cmdline", pprof.Cmdline)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	return mux
}

// newBuildInfoMetric returns the collector of kvctrl_build_info.
func newBuildInfoMetric(version, commit string) prometheus.Collector {
	metric := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "kvctrl_build_info",
		Help: "Always 1. The labels are the version and the Git commit of the running kvctrld binary.",
	}, []string{"version", "commit"})
	metric.WithLabelValues(version, commit).Set(1)
	return metric
}
