package query

import (
	"context"
	"errors"
	"mime"
	"net/http"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// Endpoint implements POST /query on top of a set of Finders. It is also the Prometheus collector of the kvctrl_query_*
// metrics.
//
// Concurrency: several HTTP servers may share one Endpoint, and call it from any goroutine.
type Endpoint struct {
	prometheus.Collector
	finders  []routers.Finder
	podMap   func() *podmap.Map // returns the current pod map; nil if none is configured
	counters tokenCounters
	unknown  unknownModels
}

// New returns an Endpoint that merges the results of all finders. podMap returns the current pod map, which translates
// servers into the pod addresses that routers use. If podMap is nil or returns nil, responses list servers by ID.
func New(finders []routers.Finder, podMap func() *podmap.Map) *Endpoint {
	e := &Endpoint{finders: finders, podMap: podMap}
	e.Collector = e.counters.collector()
	return e
}

// encoding is one of the endpoint's two wire protocols, JSON or MessagePack.
type encoding struct {
	// contentType is the Content-Type of responses.
	contentType string
	// decode parses a request body into the Query of a request.
	decode func(body []byte, into *request) error
	// appendResponse appends the response body for a request whose results have been computed.
	appendResponse func(b []byte, q *request) []byte
	// handleError either writes the error response itself and returns nil, or returns an error for the server to write.
	handleError func(s *replica.Server, w http.ResponseWriter, r *http.Request, p rest.Problem) error
}

// encodingFor returns the encoding for a request's Content-Type header. Every type other than MessagePack means JSON.
func encodingFor(contentType string) *encoding {
	mediaType, _, _ := mime.ParseMediaType(contentType)
	if mediaType == contentTypeMsgpack || mediaType == "application/x-msgpack" {
		return &msgpackEncoding
	}
	return &jsonEncoding
}

// request holds a parsed query, its result, and buffers that requestPool reuses between queries.
type request struct {
	routers.Query

	// Endpoint.find computes the result.
	unavailable []string // names of the holders that must not be sent the prompt, which are not in results

	results []routers.PrefixMatch // one per pod, or per server without known pods; in response order
	ranks   []rankPrefix          // sorted by pod and rank; only for pods that have a rank other than 0

	// The remaining fields are temporary buffers.
	rawTokenIDs    []int64                // token_ids of a JSON request, before the range check
	storedQuery    routers.Query          // the query under one of LMCache's names for the model
	finderMatches  []routers.PrefixMatch  // the result of one finder
	allEngines     []routers.EnginePrefix // the prefixes of all engine ranks, whatever their model
	matchedEngines []routers.EnginePrefix // the elements of allEngines that run the requested model
	otherModel     map[string]bool        // addresses of the engines that run another model
	singleRank     [1]rankPrefix          // backs the result of ranksOf for a pod without known ranks
}

// requestPool reuses requests and their buffers between queries.
var requestPool = sync.Pool{New: func() any { return new(request) }}

// release returns the request to requestPool, unless its buffers are too large. The caller must not use it afterwards.
func (q *request) release() {
	if cap(q.Tokens) <= prompt.MaxPooledTokens && cap(q.rawTokenIDs) <= prompt.MaxPooledTokens {
		requestPool.Put(q)
	}
}

// handler returns the general HTTP handler of POST /query, which supports consistency parameters and reports errors in
// the client's encoding. hits is the hit rate counter of the server's port.
func (e *Endpoint) handler(s *replica.Server, hits *replica.HitCounter) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		enc := encodingFor(r.Header.Get("Content-Type"))
		err := s.WithBody(w, r, func(body []byte) error {
			if enc == &jsonEncoding {
				if err := rest.ContentType(r, body); err != nil {
					return err
				}
			}
			q := requestPool.Get().(*request)
			defer q.release()
			if err := enc.decode(body, q); err != nil {
				return err
			}
			// Check freshness after reading the body, which may have taken long to arrive.
			if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
				return err
			}
			err := e.find(q)
			// A model with nothing cached gets 404, and counts as a miss.
			if hitrate.Counts(r) {
				e.counters.observe(hits, len(q.Tokens), q.results)
			}
			if err == nil {
				s.Write(w, http.StatusOK, enc.contentType, enc.appendResponse(nil, q))
				s.Resume(w, r)
			}
			return err
		})
		var validationErrs rest.Faults
		if err == nil || errors.As(err, &validationErrs) || errors.Is(err, context.Canceled) {
			return err
		}
		return enc.handleError(s, w, r, *s.Explain(err))
	}
}

// fastPath returns the handler for the HTTP fast path (httpapi/quick). It leaves every failed request to the general
// handler, so it counts only the requests that succeed.
func (e *Endpoint) fastPath(hits *replica.HitCounter) func(string, []byte, []byte) ([]byte, string, bool) {
	return func(contentType string, body, into []byte) (response []byte, miss string, ok bool) {
		enc := encodingFor(contentType)
		q := requestPool.Get().(*request)
		defer q.release()
		if enc.decode(body, q) != nil || e.find(q) != nil {
			return into, "", false
		}
		e.counters.observe(hits, len(q.Tokens), q.results)
		return enc.appendResponse(into, q), "", true
	}
}
