package relay

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvctrl/kvctrl/httpapi/scrape"
)

// bodyTimeout is for a client that stops in the middle of a body.
const bodyTimeout = time.Minute

// events answers a batch of events when it is on disk. What is refused, LMCache's server
// counts, and reports with its next batch: so the coordinator learns of the loss.
func (r *Relay) events(w http.ResponseWriter, req *http.Request) {
	r.replicas.keys.learn(req.Header)
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(bodyTimeout)) // not every writer has one
	theirs, err := r.spool.put(req.Body)
	switch {
	case err == nil:
		r.counts.spooled.Add(1)
		// LMCache's answer: none of them is applied yet.
		answer(w, http.StatusOK, map[string]any{"applied": 0, "duplicates": 0, "stale": 0, "spooled": true})
	case theirs:
		answer(w, http.StatusBadRequest, problem{fmt.Sprintf("incomplete request body: %v", err), "bad_body"})
	case errors.Is(err, errFull):
		r.counts.full.Add(1)
		r.keep(w, fmt.Errorf("%w: %d bytes (--max-bytes)", err, r.MaxBytes))
	default:
		r.counts.failed.Add(1)
		r.keep(w, fmt.Errorf("events cannot be written to %s: %w", r.DataDir, err))
	}
}

// keep tells a client that its events are not taken.
func (r *Relay) keep(w http.ResponseWriter, err error) {
	r.Logger.Error("cannot buffer cache events on disk; the events are lost unless the sender retries", "error", err)
	unavailable(w, problem{err.Error(), "busy"})
}

// problem is an answer with an error, as replicas have it.
type problem struct {
	Detail string `json:"detail"`
	Code   string `json:"code"`
}

func unavailable(w http.ResponseWriter, p problem) {
	w.Header().Set("Retry-After", "1")
	answer(w, http.StatusServiceUnavailable, p)
}

func answer(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // an error means that the client has gone
}

// counts are the bodies of events since the start.
type counts struct{ spooled, delivered, refused, full, failed, attempts atomic.Uint64 }

func (r *Relay) metrics() http.Handler {
	type backlog struct{ bodies, bytes, seconds float64 }
	take := func() backlog {
		n, bytes, since := r.spool.size()
		if since.IsZero() {
			return backlog{bytes: float64(bytes)}
		}
		return backlog{float64(n), float64(bytes), max(time.Since(since).Seconds(), 0)}
	}
	count := func(name, help string, of *atomic.Uint64) scrape.Family[backlog] {
		return scrape.One(name, help, scrape.Counter, func(backlog) float64 { return float64(of.Load()) })
	}
	all := prometheus.NewRegistry()
	all.MustRegister(scrape.New(take, []scrape.Family[backlog]{
		count("kvctrl_relay_spooled_total",
			"Number of cache-event requests that the relay wrote to disk and acknowledged.",
			&r.counts.spooled),
		count("kvctrl_relay_delivered_total",
			"Number of cache-event requests that the relay delivered and the coordinator committed.",
			&r.counts.delivered),
		count("kvctrl_relay_refused_total",
			"Event requests that the coordinator rejected permanently. The relay keeps them as dead-letter files in "+
				"its data directory.",
			&r.counts.refused),
		count("kvctrl_relay_failed_deliveries_total", "Failed attempts to deliver events to a replica.",
			&r.counts.attempts),
		{Name: "kvctrl_relay_lost_total", Kind: scrape.Counter, Labels: []string{"reason"},
			Help: "Event requests that the relay rejected, by reason: full (--max-bytes) or disk (write error).",
			Values: func(_ backlog, emit func(float64, ...string)) {
				emit(float64(r.counts.full.Load()), "full")
				emit(float64(r.counts.failed.Load()), "disk")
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
	}))
	return promhttp.HandlerFor(all, promhttp.HandlerOpts{})
}

// healthz answers as long as the process lives: restarting it does not bring back a replica.
func (r *Relay) healthz(w http.ResponseWriter) {
	n, _, _ := r.spool.size()
	answer(w, http.StatusOK, map[string]any{"status": "healthy", "waiting": n})
}
