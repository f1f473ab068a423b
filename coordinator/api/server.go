package api

import (
	_ "embed"
	"net/http"
	"runtime"
	"slices"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
)

// Server is the HTTP server. New creates it, Open starts listening, Serve answers requests
// until its context ends, and Close stops it. StopReady and StopActing come before that if
// it is the leader's.
type Server struct {
	*replica.Server
	opts Options
	// strangers counts heartbeats of servers that are not registered.
	strangers atomic.Uint64
	prompts   *prompts.Finder
	lookups   map[string]*lookups // by type
	arrivals  arrivals
	valued    valued
	listing   atomic.Pointer[listing]
	large     chan struct{} // a semaphore: large bodies that are being decoded
	// prefetches counts those that this replica has sent.
	prefetches *prefetches
}

// New returns a server that does not listen yet.
func New(o Options) (*Server, error) {
	o = o.withDefaults()
	if err := o.Validate(); err != nil {
		return nil, err
	}
	base := replica.Options{REST: o.base(), Node: o.Node, State: o.State, Access: o.Access, Pace: o.Pace,
		Planes: o.Planes, Metrics: o.Metrics}
	if o.Commander != nil {
		base.Busy, base.Event = o.Commander.Open, o.event
	}
	s := &Server{
		Server: replica.New(base), opts: o, prompts: prompts.New(o.Directory, o.HashAlgorithm, int(o.ChunkSize)),
		lookups: newLookups(),
		large:   make(chan struct{}, max(1, min(runtime.NumCPU(), runtime.GOMAXPROCS(0))-1)),
	}
	s.prefetches = newPrefetches(promauto.With(s.Server.Metrics))
	var all part
	for _, p := range s.parts() {
		all.routes, all.metrics = append(all.routes, p.routes...), append(all.metrics, p.metrics...)
	}
	s.Server.Metrics.MustRegister(scrape.New(s.sample, all.metrics))
	s.Describe(replica.Servers, s.describe)
	s.Handle(s.Routed(all.routes, s.document()))
	return s, nil
}

// part is one concern of this port: its endpoints, and its metrics.
type part struct {
	routes  []replica.Route
	metrics []family
}

// parts lists all there is on this port; any other path is 404. Each line is about the endpoints of one file. What
// LMCache's coordinator lacks, or has only if it is asked to, has a line and a file of its own here, and is left out
// with them.
func (s *Server) parts() []part {
	return []part{
		{s.processRoutes(), slices.Concat(loopMetrics(), fileMetrics(), []family{s.targetInfo()})},
		{s.sizeRoutes(), nil},
		{s.usageRoutes(), nil},
		s.valuing(),
		s.copying(), // before the removal of servers whose ids have slashes
		{s.memberRoutes(), memberMetrics()},
		{s.eventRoutes(), slices.Concat(ingestMetrics(), outboxMetrics())},
		{s.directoryRoutes(), slices.Concat(contentMetrics(), s.lookupMetrics())},
		{s.prefetchRoutes(), s.prefetchMetrics()},
		s.moving(),
		s.quotas(),
		s.blending(),
		s.routing(),
		s.diagnosing(),
		s.kafka(),
		s.repairing(),
	}
}

//go:embed page.js
var pageScript string

// processRoutes are the endpoints about this process and its cluster.
func (s *Server) processRoutes() []replica.Route {
	return slices.Concat([]replica.Route{
		s.PageRoute(replica.NewPage("MP servers", pageScript, s.opts.Version)),
		s.HistoryRoute(s.figures),
		{Method: "GET", Path: "/healthz", Handle: s.healthz, Summary: "The process is alive", Answer: "Object"},
		{Method: "GET", Path: "/status", Handle: s.status, Answer: "Object",
			Summary: "For people: what arrives, what is missing, and what runs"},
	}, s.EventRoutes(), s.CommonRoutes())
}

// read is an endpoint that answers from this replica's state, once that is as fresh as the client wants.
func (s *Server) read(path string, handle rest.Handler, answer, summary string, params ...string) replica.Route {
	fresh := func(w http.ResponseWriter, r *http.Request) error {
		if err := s.Fresh(w, r, rest.QueryOf(r)); err != nil {
			return err
		}
		return handle(w, r)
	}
	return replica.Route{Method: "GET", Path: path, Handle: fresh, Answer: answer, Summary: summary,
		Params: slices.Concat(params, replica.ReadParams), Errors: []int{422, 503}}
}

// orNotFound is one about something that may not be there.
func orNotFound(read replica.Route) replica.Route {
	read.Errors = []int{404, 422, 503}
	return read
}

// ask is one whose question is a body.
func ask(path string, handle rest.Handler, body rest.Schema, answer, summary string) replica.Route {
	return replica.Route{Method: "POST", Path: path, Role: access.Read, Handle: handle, Body: body, Answer: answer,
		Summary: summary, Params: replica.ReadParams, Errors: []int{400, 413, 422, 503}}
}
