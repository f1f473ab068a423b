package agent

import (
	"fmt"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// sample is the state of the scans at the time of a scrape.
type sample struct {
	servers, disks, failing int
	files                   int64
	// oldestScan is the earliest of the disks' latest successful scans. It is zero if a disk has had none.
	oldestScan time.Time
}

func (a *Agent) takeSample() sample {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := sample{servers: len(a.servers)}
	for _, d := range a.disks {
		s.disks++
		if s.disks == 1 || d.scannedAt.Before(s.oldestScan) {
			s.oldestScan = d.scannedAt
		}
		s.files += d.files
		if d.troubleLocked() != "" {
			s.failing++
		}
	}
	return s
}

// metricsHandler returns the handler of the metrics listener. Unlike the relay, it gives no access to the cluster.
func (a *Agent) metricsHandler() http.Handler {
	gauge := func(name, help string, value func(sample) float64) scrape.Family[sample] {
		return scrape.One(name, help, scrape.Gauge, value)
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(a.relay.Collector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	registry.MustRegister(scrape.New(a.takeSample, []scrape.Family[sample]{
		gauge("kvctrl_agent_servers", "Number of MP servers that use the agent.",
			func(s sample) float64 { return float64(s.servers) }),
		gauge("kvctrl_agent_disks", "Number of directories that the agent scans.",
			func(s sample) float64 { return float64(s.disks) }),
		gauge("kvctrl_agent_failing_disks", "Directories whose scans have failed or hung for more than a minute.",
			func(s sample) float64 { return float64(s.failing) }),
		gauge("kvctrl_agent_files", "Chunk files that the latest successful scans have found.",
			func(s sample) float64 { return float64(s.files) }),
		gauge("kvctrl_agent_last_scan_timestamp_seconds",
			"Unix time of the latest successful scan, of the directory where that is longest ago; 0 if there is none.",
			func(s sample) float64 { return scrape.UnixSeconds(s.oldestScan) }),
		{
			Name: "kvctrl_agent_scans_total", Kind: scrape.Counter, Labels: []string{"result"},
			Help: "Number of scans, by result: ok or failed.",
			Values: func(_ sample, emit func(float64, ...string)) {
				emit(float64(a.completedScans.Load()), "ok")
				emit(float64(a.failedScans.Load()), "failed")
			},
		},
	}))
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	return mux
}
