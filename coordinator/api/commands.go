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

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has deletes and prefetches, and what all commands to MP servers have in common. Each one becomes an event
// in the log, and the leader carries it out.

var (
	fieldServer = rest.Field{Name: "instance_id", Kind: rest.KindString, Required: true, MaxBytes: fsm.MaxName,
		Doc: "ID of the MP server."}
	fieldEventID = rest.Field{Name: "event_id", Kind: rest.KindString, Nullable: true, MaxChars: 128,
		Doc: "Idempotency key: a command that is sent again with the same ID runs only once. Default: generated."}

	bodyPrefetch = append(append(rest.Schema{fieldServer}, bodyPins...), fieldEventID)
	bodyDelete   = append(append(rest.Schema{fieldServer}, bodyPins...),
		rest.Field{Name: "tier", Kind: rest.KindString, Words: tiers, Doc: "Tier to delete from. Default: all."},
		rest.Field{Name: "force", Kind: rest.KindBool,
			Doc: "Also delete pinned and locked keys, and remove their pins."}, fieldEventID)

	commandParams = []string{"timeout"}
	commandErrors = []int{400, 404, 409, 413, 422, 502, 503, 504}
)

// mutation begins one for a kind of command, unless older replicas could not read that in the log.
func (s *Server) mutation(t replica.RequestOptions, kind registry.CommandKind, what string) (*replica.Mutation, error) {
	if _, err := s.opts.Node.Read(s.Life, cluster.Read{}); err != nil {
		return nil, err // a replica that is still starting does not know the format level or the chunk size
	}
	needs, news := registry.Level2, "commands to MP servers"
	if kind == registry.CommandDrain || kind == registry.CommandWarm {
		needs, news = registry.Level3, "drains and warm-ups"
	}
	if s.opts.State.Registry().Level() < needs {
		return nil, rest.Problemf(rest.CodeNotReady, "some replicas run a version that does not support %s", news)
	}
	return &replica.Mutation{What: what, Longest: cmp.Or(t.Timeout, commandWait)}, nil
}

// command makes a mutation from a command, which act carries out. done is the answer to an outcome.
func command[Outcome any](s *Server, t replica.RequestOptions, r servers.Request, vs rest.Values,
	act func(ctx context.Context, r servers.Request) (Outcome, error), done func(eventID string, o Outcome) any,
) (*replica.Mutation, error) {
	m, err := s.mutation(t, r.Kind, fmt.Sprintf("%s on MP server %q", r.Kind, r.Server))
	if err != nil {
		return nil, err
	}
	r.EventID = s.AssignOperationID(m, t, vs["event_id"].Str, servers.NewEventID(r.Kind))
	m.Recorded = func() (int, any, bool, error) {
		if _, isJob := s.opts.Directory.Job(r.EventID); isJob {
			event, _ := s.Operation(r.EventID)
			return 0, nil, true, &lifecycle.ConflictError{Event: event}
		}
		o, known, err := servers.Recorded[Outcome](s.opts.State.Registry(), r)
		return http.StatusOK, done(r.EventID, o), known, err
	}
	m.Act = func(ctx context.Context) (int, any, error) {
		if status, body, known, err := m.Recorded(); known {
			return status, body, err
		}
		if _, err := servers.Registered(s.opts.Directory, r.Server); err != nil {
			if r.Kind == registry.CommandPrefetch {
				s.prefetches.submitted.WithLabelValues("unknown_server").Inc()
			}
			return 0, nil, err
		}
		o, err := act(ctx, r)
		return http.StatusOK, done(r.EventID, o), err
	}
	return m, nil
}

// commandWait is the longest wait for a command's outcome: for its log entries, each of which
// may wait for an election, and for the server.
const commandWait = 2 * servers.DefaultDeadline

// promptFor returns a prompt as MP servers read it.
func promptFor(q wire.Lookup) servers.Prompt {
	p := servers.Prompt{Model: q.Model, WorldSize: int64(q.World), Salt: q.Salt, Tags: q.Tags,
		Tokens: make([]int64, len(q.Tokens))}
	for i, id := range q.Tokens {
		p.Tokens[i] = int64(id)
	}
	return p
}

// removed is the answer to a delete.
type removed struct {
	Server string `json:"instance_id"`
	servers.Removed
	Status  string `json:"status"`
	EventID string `json:"event_id,omitempty"`
}

func (s *Server) delete(t replica.RequestOptions, vs rest.Values) (*replica.Mutation, error) {
	q := promptOf(vs)
	r := servers.Request{Kind: registry.CommandDelete, Server: vs["instance_id"].Str,
		Prompt: promptFor(q), Tier: cmp.Or(vs["tier"].Str, "all"), Force: vs["force"].Boolean}
	act := func(ctx context.Context, r servers.Request) (o servers.Removed, err error) {
		keys, n, err := s.keysOf(&lookupMemory{question: q})
		if err != nil || n == 0 {
			return o, err
		}
		keys, pinned := s.inGroups(keys, r.Tier != "l1" && !r.Force)
		if len(keys) == 0 {
			return servers.Removed{Chunks: int64(n), Skipped: pinned}, nil
		}
		return s.opts.Commander.Delete(ctx, r, keys, int64(n), pinned)
	}
	return command(s, t, r, vs, act, func(id string, o servers.Removed) any {
		if o.Chunks == 0 {
			return removed{r.Server, o, "noop", ""}
		}
		return removed{r.Server, o, "deleted", id}
	})
}

// inGroups adds the other groups in which keys are stored, and leaves out those that are pinned,
// if they are to be spared.
func (s *Server) inGroups(keys []chunks.Key, spare bool) (all []chunks.Key, pinned int64) {
	table := s.opts.Directory.Chunks()
	for _, k := range keys {
		groups := append([]int64{0}, table.Groups(k)...)
		if spare && s.opts.Directory.Pinned(k) > 0 {
			pinned += int64(len(groups))
			continue
		}
		for _, k.Group = range groups {
			all = append(all, k)
		}
	}
	return all, pinned
}

// prefetching reports whether there is what LMCache has with its PrefetchManager.
func (s *Server) prefetching() bool { return !s.opts.NoPrefetch && s.opts.Commander != nil }

func (s *Server) prefetchRoutes() []replica.Route {
	if !s.prefetching() {
		return nil
	}
	return []replica.Route{
		{Method: "POST", Path: "/cache/prefetches", Fleet: true, Mutate: s.prefetch, Body: bodyPrefetch,
			Params: commandParams, Answer: "Submitted", Errors: commandErrors,
			Summary: "Prefetch a prompt's chunks from L2 into L1 on one MP server"},
		{Method: "GET", Path: "/cache/prefetches/{instance_id:(?s:.+)}/{request_id:[^/]+}", Handle: s.prefetched,
			Answer: "Object", Errors: []int{404, 502},
			Summary: "Get the status of a prefetch (the MP server reports completion once, then discards the status)"},
	}
}

// submitted is the answer to a prefetch.
type submitted struct {
	Server string `json:"instance_id"`
	servers.Submitted
	EventID string `json:"event_id"`
}

func (s *Server) prefetch(t replica.RequestOptions, vs rest.Values) (*replica.Mutation, error) {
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
	swept     time.Time // when forget has looked at all of them last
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

// forget removes the prefetches whose end nobody has asked for in time, at most once a second: where nobody asks,
// there are maxSent of them. The caller holds mu.
func (p *prefetches) forget(now time.Time) {
	if now.Sub(p.swept).Abs() < time.Second {
		return
	}
	p.swept = now
	before := len(p.sent)
	maps.DeleteFunc(p.sent, func(_ prefetchID, at time.Time) bool { return now.Sub(at) > abandonedAfter })
	p.abandoned += before - len(p.sent)
}

// open returns how many prefetches each server has been sent whose end nobody has asked for, and how many were
// abandoned.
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
			"Number of prefetch requests, by result: submitted, noop (the prompt is shorter than one chunk), "+
				"unknown_server or server_error.",
			"submitted", "noop", "unknown_server", "server_error"),
		polled: results("status_polls_total",
			"Prefetch status polls, by result: pending, completed, unknown_request, server_error.",
			"pending", "completed", "unknown_request", "server_error"),
		requested: auto.NewCounter(prometheus.CounterOpts{Name: prefetchMetric + "keys_requested_total",
			Help: "Number of keys requested by completed prefetches."}),
		found: auto.NewCounter(prometheus.CounterOpts{Name: prefetchMetric + "keys_found_total",
			Help: "Number of keys that prefetches found in L2 and loaded into L1. Divide by the number of requested " +
				"keys for the prefetch hit rate."}),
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
		gauges(prefetchMetric+"requests_in_flight", "instance_id",
			"Number of prefetches submitted to each MP server that no status poll has reported as completed yet.",
			func(*sample) map[string]int { all, _ := p.open(s.opts.Now()); return all }),
		counter(prefetchMetric+"requests_abandoned_total",
			"Number of prefetches that no status poll reported as completed within 10 minutes, because the client "+
				"stopped polling or the MP server left.",
			func(*sample) int { _, n := p.open(s.opts.Now()); return n }),
	}, one("chunks_requested_per_request", "Number of chunks per prefetch request.", p.chunks),
		one("submit_duration_seconds", "Time for an MP server to accept a prefetch request.", p.submit),
		one("completion_duration_seconds",
			"Time from submitting a prefetch until a status poll first reports its completion. Includes the client's "+
				"polling interval.",
			p.completion))
}
