package relay

import (
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// counters count POST /events requests by outcome, since the relay started.
type counters struct {
	spooled           atomic.Uint64 // queued and acknowledged
	delivered         atomic.Uint64 // committed by the coordinator
	deadLettered      atomic.Uint64 // permanently rejected by the coordinator
	rejectedFull      atomic.Uint64 // rejected by the relay because the spool was full
	rejectedDiskError atomic.Uint64 // rejected by the relay because of a write error
	failedAttempts    atomic.Uint64 // delivery attempts that failed and were retried

	rejectedAt atomic.Pointer[time.Time] // when the relay last rejected or dead-lettered a request
}

// metricsHandler returns the handler of /relay/metrics.
func (r *Relay) metricsHandler() http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(r.Collector())
	return promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
}

// Collector returns the relay's metrics. Open must have succeeded before they are collected.
func (r *Relay) Collector() prometheus.Collector {
	type backlog struct{ bodies, bytes, seconds float64 }
	sample := func() backlog {
		n, bytes, since := r.spool.backlog()
		if since.IsZero() {
			return backlog{bytes: float64(bytes)}
		}
		return backlog{bodies: float64(n), bytes: float64(bytes), seconds: max(time.Since(since).Seconds(), 0)}
	}
	count := func(name, help string, of *atomic.Uint64) scrape.Family[backlog] {
		return scrape.One(name, help, scrape.Counter, func(backlog) float64 { return float64(of.Load()) })
	}
	return scrape.New(sample, []scrape.Family[backlog]{
		count("kvctrl_relay_spooled_total",
			"Number of cache-event requests that the relay queued and acknowledged.",
			&r.counters.spooled),
		count("kvctrl_relay_delivered_total",
			"Number of cache-event requests that the relay delivered and the coordinator committed.",
			&r.counters.delivered),
		count("kvctrl_relay_refused_total",
			"Event requests that the coordinator rejected permanently. The relay keeps them as dead-letter files in "+
				"its data directory.",
			&r.counters.deadLettered),
		count("kvctrl_relay_failed_deliveries_total", "Failed attempts to deliver events to a replica.",
			&r.counters.failedAttempts),
		{Name: "kvctrl_relay_lost_total", Kind: scrape.Counter, Labels: []string{"reason"},
			Help: "Event requests that the relay rejected, by reason: full (--max-bytes) or disk (write error).",
			Values: func(_ backlog, emit func(float64, ...string)) {
				emit(float64(r.counters.rejectedFull.Load()), "full")
				emit(float64(r.counters.rejectedDiskError.Load()), "disk")
			}},
		scrape.One("kvctrl_relay_waiting", "Event requests buffered on disk, waiting for delivery to the coordinator.",
			scrape.Gauge, func(b backlog) float64 { return b.bodies }),
		scrape.One("kvctrl_relay_waiting_bytes", "Size on disk of the event requests that are waiting for delivery.",
			scrape.Gauge, func(b backlog) float64 { return b.bytes }),
		scrape.One("kvctrl_relay_max_bytes", "Maximum size on disk of the buffered event requests (--max-bytes).",
			scrape.Gauge, func(backlog) float64 { return float64(r.MaxBytes) }),
		scrape.One("kvctrl_relay_oldest_seconds",
			"Age of the oldest event request that is waiting for delivery; 0 if there is none.",
			scrape.Gauge, func(b backlog) float64 { return b.seconds }),
	})
}

// handleHealthz handles the liveness probe. The status is 200 even if no replica is reachable, because restarting
// the relay would not help.
func (r *Relay) handleHealthz(w http.ResponseWriter) {
	n, _, _ := r.spool.backlog()
	writeJSON(w, http.StatusOK, map[string]any{"status": "healthy", "waiting": n})
}
