package api

import (
	_ "embed"
	"maps"
	"math"
	"net/http"
	"runtime"
	"slices"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/routers/query"
)

// Server is the HTTP server. New creates it, Open starts listening, Serve answers requests
// until its context ends, and Close stops it. StopReady and StopActing come before that if
// it is the leader's.
type Server struct {
	*replica.Server
	opts Options
	// strangers counts heartbeats of servers that are not registered.
	strangers  atomic.Uint64
	prompts    *prompts.Finder
	lookups    map[string]*lookups // by type
	hits       hitCounters
	arrivals   arrivals
	worthCache worthCache
	listing    atomic.Pointer[listing]
	large      chan struct{} // a semaphore: large bodies that are being decoded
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
		Planes: o.Planes, Metrics: o.Metrics, Profiler: o.Profiler}
	if o.Commander != nil {
		base.Busy, base.Event = o.Commander.Open, o.event
	}
	s := &Server{
		Server: replica.New(base), opts: o, prompts: prompts.New(o.Directory, o.HashAlgorithm, int(o.ChunkSize)),
		lookups: newLookups(),
		large:   make(chan struct{}, max(1, min(runtime.NumCPU(), runtime.GOMAXPROCS(0))-1)),
	}
	if hasher, err := tokens.New(o.HashAlgorithm, tokens.DefaultChunkSize); err == nil { // The options were validated.
		o.Directory.Prefixes().SetHash(hasher.Next)
	}
	s.hits = newHitCounters(s.Server)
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

// parts lists all there is on this port; any other path is 404. What LMCache's coordinator lacks, or has only if it is
// asked to, has a line of its own here, and is left out with it.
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
		s.prefixStore(),
		s.serverChecks(),
	}
}

//go:embed page.js
var pageScript string

// processRoutes are the endpoints about this process and its cluster.
func (s *Server) processRoutes() []replica.Route {
	return slices.Concat([]replica.Route{
		s.PageRoute(replica.NewPage("MP servers", pageScript, s.opts.Version)),
		s.HistoryRoute(s.figures),
		{Method: "GET", Path: "/healthz", Handle: s.healthz, Summary: "Liveness probe", Answer: "Object",
			Errors: []int{503}},
		{Method: "GET", Path: "/status", Handle: s.status, Answer: "Object",
			Summary: "Get the coordinator's status: problems, event ingestion, index gaps and background tasks"},
	}, s.EventRoutes(), s.CommonRoutes())
}

// read is an endpoint that answers from this replica's state, once that is as fresh as the client wants.
func (s *Server) read(path string, handle rest.Handler, answer, summary string, params ...string) replica.Route {
	fresh := func(w http.ResponseWriter, r *http.Request) error {
		if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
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

// answerSchemas are the JSON Schemas of the answers, by name.
//
//go:embed openapi_schemas.json
var answerSchemas []byte

// document has what the table of routes and the fields of bodies do not say in /openapi.json.
func (s *Server) document() replica.Document {
	return replica.Document{
		Title: "kvctrl coordinator API", Version: s.opts.Version,
		Description: "Replicated coordinator for LMCache's multi-process (MP) servers. It serves LMCache's " +
			"coordinator endpoints, plus endpoints for operating the cluster. Any replica accepts any request.",
		Params: replica.WithParams(listParams), Schemas: answerSchemas,
		Amend: amend,
	}
}

// listParams describe what lists can be asked for.
var listParams = map[string]map[string]any{
	"tier": {"type": "string", "enum": []string{"l1", "l2", "all"},
		"description": "Only placements in this tier."},
	"tier:quota": {"type": "string", "enum": []string{"l2"}, "default": "l2",
		"description": "Tier of the quota. Only l2 has quotas."},
	"tier:usage": {"type": "string", "enum": []string{"l1", "l2"}, "default": "l2",
		"description": "Tier whose usage is reported."},
	"instance_id": {"type": "string", "description": "Only placements that this MP server has reported."},
	"backend":     {"type": "string", "description": "Only placements in this backend."},
	"offset": {"type": "integer", "minimum": 0, "maximum": math.MaxInt64, "default": 0,
		"description": "Number of results to skip."},
	"limit:list": {"type": "integer", "minimum": 1, "maximum": 10_000, "default": 1000,
		"description": "Maximum number of results."},
	"event_id:pin": {"type": "string",
		"description": "An idempotency key: a repeated request does not release a newer pin with the same ID."},
	"must_be_pinned": {"type": "boolean", "default": false,
		"description": "Return 404 if no chunk of the prompt is pinned."},
	"window": {"type": "integer", "minimum": 1, "maximum": longestWindow, "default": usualWindow,
		"description": "Count only chunks that were stored or read within this many seconds."},
	"cache_salt": {"type": "string", "description": "Only results for this tenant."},
	"model_name": {"type": "string", "description": "Only results for this model."},
}

// amend describes what the table of routes cannot.
func amend(path string, operation map[string]any) {
	query.Amend(path, operation)
	responses := operation["responses"].(map[string]any)
	switch path {
	case "/":
		responses["200"] = replica.Response("The web UI.", "text/html", map[string]any{"type": "string"})
	case pathInstance:
		responses["204"] = map[string]any{"description": "The server is deregistered, or was never registered.",
			"headers": replica.HeaderDocs}
		delete(responses, "200")
	case pathDrain, pathWarm:
		if _, begins := operation["requestBody"]; begins {
			responses["202"] = replica.Response("Accepted. GET /events/{id} shows the progress.",
				"application/json", replica.SchemaRef("Accepted"))
			delete(responses, "200")
			return // it needs no body
		}
	case pathHeartbeat:
		responses["404"] = replica.Response("The server is not registered and must register again.", "application/json",
			replica.SchemaRef("Unknown"))
	}
	body, ok := operation["requestBody"].(map[string]any)
	if !ok {
		return
	}
	if path != "/admin/transfer" { // LMCache wants one even if no field is needed
		body["required"] = true
	}
	if rules, ok := bodyRules[path]; ok {
		content := body["content"].(map[string]any)["application/json"].(map[string]any)
		maps.Copy(content["schema"].(map[string]any), rules)
	}
}

// bodyRules say which fields of a body go together. Names are looked at only with tokens.
var bodyRules = map[string]map[string]any{
	"/directory/lookup": {"oneOf": []any{some("keys"), some("token_ids", "model_name")}},
	"/directory/match": {"oneOf": []any{needed("token_ids"), needed("tokens_b64")},
		"allOf": []any{some("model_name")}},
	"/directory/blend-lookup": {"not": needed("token_ids", "tokens_b64"),
		"dependentRequired": map[string]any{"token_ids": []string{"model_name"}, "tokens_b64": []string{"model_name"}}},
}

func needed(names ...string) map[string]any { return map[string]any{"required": names} }

// some is for lists and texts that must not be empty.
func some(names ...string) map[string]any {
	rule, fields := needed(names...), map[string]any{}
	for _, name := range names {
		fields[name] = map[string]any{"minItems": 1, "minLength": 1}
	}
	rule["properties"] = fields
	return rule
}
