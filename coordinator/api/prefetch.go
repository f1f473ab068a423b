package api

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/gorilla/mux"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/histogram"
	"github.com/kvctrl/kvctrl/registry"
)

// prefetching reports whether there is what LMCache has with its PrefetchManager.
func (s *Server) prefetching() bool { return !s.opts.NoPrefetch && s.opts.Commander != nil }

func (s *Server) prefetchRoutes() []replica.Route {
	if !s.prefetching() {
		return nil
	}
	return []replica.Route{
		{Method: "POST", Path: "/cache/prefetches", Fleet: true, Mutate: s.prefetch, Body: bodyPrefetch,
			Params: commandParams, Answer: "Submitted", Errors: commandErrors,
			Summary: "Have one MP server load a prompt's chunks from L2 into L1"},
		{Method: "GET", Path: "/cache/prefetches/{instance_id:(?s:.+)}/{request_id:[^/]+}", Handle: s.prefetched,
			Answer: "Object", Errors: []int{404, 502},
			Summary: "What the MP server says of a prefetch. It forgets one of which it has said that it is completed"},
	}
}

// submitted is the answer to a prefetch.
type submitted struct {
	Server string `json:"instance_id"`
	servers.Submitted
	EventID string `json:"event_id"`
}

func (s *Server) prefetch(t replica.Terms, vs rest.Values) (*replica.Mutation, error) {
	q := promptOf(vs)
	if len(q.Tokens) > maxTokens {
		return nil, checkPrompt(&q)
	}
	r := servers.Request{Kind: registry.CommandPrefetch, Server: vs["instance_id"].Str,
		Prompt: promptFor(q)}
	act := func(ctx context.Context, r servers.Request) (servers.Submitted, error) {
		began := s.opts.Now()
		o, err := s.opts.Commander.Prefetch(ctx, r)
		if now := s.opts.Now(); err == nil {
			s.prefetches.answered(r.Server, o, now.Sub(began), now)
		} else if errors.As(err, new(*lifecycle.CommandError)) {
			s.prefetches.submitted.WithLabelValues("server_error").Inc()
		}
		return o, err
	}
	return command(s, t, r, vs, act, func(id string, o servers.Submitted) any {
		o.Status = cmp.Or(o.Status, "submitted")
		return submitted{r.Server, o, id}
	})
}

// prefetched asks the MP server itself, from any replica, and passes its answer on.
func (s *Server) prefetched(w http.ResponseWriter, r *http.Request) error {
	id, request := mux.Vars(r)["instance_id"], mux.Vars(r)["request_id"]
	to, err := servers.Registered(s.opts.Directory, id)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.Context(), servers.DefaultDeadline)
	defer cancel()
	status, body, err := s.opts.Servers.Prefetched(ctx, to, request)
	var said struct {
		Status string
		Total  int64 `json:"total_keys"`
		Found  int64 `json:"found_keys"`
	}
	_ = json.Unmarshal(body, &said) // whatever it is, it is passed on
	result := "server_error"
	switch {
	case err == nil && status == http.StatusNotFound:
		result = "unknown_request"
	case err == nil && status == http.StatusOK && said.Status == "completed":
		result = "completed"
	case err == nil && status == http.StatusOK:
		result = "pending"
	}
	s.prefetches.asked(id, request, result, said.Total, said.Found, s.opts.Now())
	if err != nil {
		return fmt.Errorf("prefetch status from %s failed: %w", servers.Quote(id), err)
	}
	return s.WriteJSON(w, status, json.RawMessage(body))
}

// abandonedAfter is how long LMCache's coordinator waits for somebody to ask for the end of a
// prefetch.
const abandonedAfter = 10 * time.Minute

// prefetches counts the prefetches that this replica has sent, and what it was asked about
// them. If another replica was asked, this one does not know of their end.
type prefetches struct {
	submitted, polled          *prometheus.CounterVec // by result, as LMCache names them
	requested, found           prometheus.Counter     // keys of those that have ended
	chunks, submit, completion *histogram.Histogram

	mu        sync.Mutex
	sent      map[prefetchID]time.Time // whose end nobody has asked for
	abandoned int
}

// maxSent bounds what is remembered of them.
const maxSent = 100_000

type prefetchID struct{ server, id string }

// answered counts a prefetch that a server has answered.
func (p *prefetches) answered(server string, s servers.Submitted, took time.Duration, now time.Time) {
	p.chunks.Observe(float64(s.Chunks))
	p.submit.Observe(took.Seconds())
	if s.Status == "noop" {
		p.submitted.WithLabelValues("noop").Inc()
		return
	}
	p.submitted.WithLabelValues("submitted").Inc()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.forget(now); s.ID != "" && len(p.sent) < maxSent {
		p.sent[prefetchID{server, s.ID}] = now
	}
}

// asked counts a question about a prefetch. keys are those of one that is completed.
func (p *prefetches) asked(server, id, result string, requested, found int64, now time.Time) {
	p.polled.WithLabelValues(result).Inc()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.forget(now)
	at, known := p.sent[prefetchID{server, id}]
	switch {
	case result == "completed" && known:
		p.completion.Observe(now.Sub(at).Seconds())
		p.requested.Add(float64(max(requested, 0)))
		p.found.Add(float64(max(found, 0)))
	case result != "completed" && result != "unknown_request":
		return
	}
	delete(p.sent, prefetchID{server, id})
}

// forget removes the prefetches whose end nobody has asked for in time. The caller holds mu.
func (p *prefetches) forget(now time.Time) {
	before := len(p.sent)
	maps.DeleteFunc(p.sent, func(_ prefetchID, at time.Time) bool { return now.Sub(at) > abandonedAfter })
	p.abandoned += before - len(p.sent)
}

// open returns how many prefetches each server has been sent whose end nobody has asked for, and how many were abandoned.
func (p *prefetches) open(now time.Time) (inFlight map[string]int, abandoned int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.forget(now)
	inFlight = map[string]int{}
	for id := range p.sent {
		inFlight[id.server]++
	}
	return inFlight, p.abandoned
}

const prefetchMetric = "lmcache_coordinator_prefetch_"

func newPrefetches(auto promauto.Factory) *prefetches {
	results := func(name, help string, results ...string) *prometheus.CounterVec {
		v := auto.NewCounterVec(prometheus.CounterOpts{Name: prefetchMetric + name, Help: help}, []string{"result"})
		for _, r := range results {
			v.WithLabelValues(r)
		}
		return v
	}
	return &prefetches{
		submitted: results("requests_submitted_total",
			"Prefetches asked for, by result: submitted, noop (shorter than a chunk), unknown_server, server_error.",
			"submitted", "noop", "unknown_server", "server_error"),
		polled: results("status_polls_total",
			"Prefetch status polls, by result: pending, completed, unknown_request, server_error.",
			"pending", "completed", "unknown_request", "server_error"),
		requested: auto.NewCounter(prometheus.CounterOpts{Name: prefetchMetric + "keys_requested_total",
			Help: "Keys the completed prefetches asked to warm."}),
		found: auto.NewCounter(prometheus.CounterOpts{Name: prefetchMetric + "keys_found_total",
			Help: "Keys found in L2 and loaded into L1; found / requested is the prefetch hit rate."}),
		chunks:     histogram.New(chunkBounds...),
		submit:     histogram.New(.001, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30),
		completion: histogram.New(.1, .25, .5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600),
		sent:       map[prefetchID]time.Time{},
	}
}

// prefetchMetrics are those that are not counters of the library.
func (s *Server) prefetchMetrics() []family {
	p := s.prefetches
	one := func(name, help string, h *histogram.Histogram) []family {
		return spread(prefetchMetric+name, help, nil,
			func(_ *sample, emit func(histogram.Snapshot, ...string)) { emit(h.Snapshot()) })
	}
	return slices.Concat([]family{
		gauges(prefetchMetric+"requests_in_flight", "instance_id", "Prefetches submitted to each server and not yet seen completed.",
			func(*sample) map[string]int { all, _ := p.open(s.opts.Now()); return all }),
		counter(prefetchMetric+"requests_abandoned_total",
			"Prefetches never polled to completion within 10 minutes: the caller gave up, or the server left.",
			func(*sample) int { _, n := p.open(s.opts.Now()); return n }),
	}, one("chunks_requested_per_request", "Chunks each prefetch asked to warm.", p.chunks),
		one("submit_duration_seconds", "Time for the mp server to accept a prefetch.", p.submit),
		one("completion_duration_seconds",
			"Submit to the first poll that saw the prefetch completed; includes the caller's poll interval.", p.completion))
}
