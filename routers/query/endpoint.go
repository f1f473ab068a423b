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
	"github.com/kvctrl/kvctrl/routers"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// Endpoint answers POST /query.
//
// Concurrency: any number of servers and goroutines.
type Endpoint struct {
	prometheus.Collector
	finders []routers.Finder
	pods    func() *podmap.Map // nil if there is none
	counts  counts
}

// New returns an endpoint that asks all finders. pods says which pods a server has, as routers
// address them; without a map, servers are named by their ids.
func New(finders []routers.Finder, pods func() *podmap.Map) *Endpoint {
	e := &Endpoint{finders: finders, pods: pods}
	e.Collector = e.counts.metrics()
	return e
}

// encoding is how a client asks and wants to be answered.
type encoding struct {
	contentType string
	read        func(body []byte, into *request) error
	append      func(b []byte, q *request) []byte
	fail        func(s *replica.Server, w http.ResponseWriter, r *http.Request, p rest.Problem) error
}

func encodingOf(contentType string) *encoding {
	if media, _, _ := mime.ParseMediaType(contentType); media == typeMsgpack || media == "application/x-msgpack" {
		return &inMsgpack
	}
	return &inJSON
}

// request holds a parsed query, its result, and scratch memory that is reused between queries.
type request struct {
	routers.Question
	pods  []routers.Reach // the result, in response order
	ranks []rankPrefix    // the result by pod and rank, only for pods that have a rank other than 0

	ids            []int64
	stored         routers.Question // the query under one of LMCache's names for the model
	found          []routers.Reach
	allEngines     []routers.EnginePrefix
	matchedEngines []routers.EnginePrefix
	onlyRank       [1]rankPrefix
}

var requestPool = sync.Pool{New: func() any { return new(request) }}

// keepTokens is the length of prompts up to which the memory of a request is kept.
const keepTokens = 1 << 18

func (q *request) release() {
	if cap(q.Tokens) <= keepTokens && cap(q.ids) <= keepTokens {
		requestPool.Put(q)
	}
}

func (e *Endpoint) handler(s *replica.Server, hits *replica.HitCounter) rest.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		as := encodingOf(r.Header.Get("Content-Type"))
		err := s.WithBody(w, r, func(body []byte) error {
			if as == &inJSON {
				if err := rest.ContentType(r, body); err != nil {
					return err
				}
			}
			q := requestPool.Get().(*request)
			defer q.release()
			if err := as.read(body, q); err != nil {
				return err
			}
			// Check freshness after reading the body, which may have taken long to arrive.
			if err := s.WaitForConsistency(w, r, rest.QueryOf(r)); err != nil {
				return err
			}
			err := e.find(q)
			e.counts.observe(hits, len(q.Tokens), q.pods) // a model with nothing cached gets 404 and counts as a miss
			if err == nil {
				s.Write(w, http.StatusOK, as.contentType, as.append(nil, q))
				s.Resume(w, r)
			}
			return err
		})
		var faults rest.Faults
		if err == nil || errors.As(err, &faults) || errors.Is(err, context.Canceled) {
			return err
		}
		return as.fail(s, w, r, *s.Explain(err))
	}
}

// quick returns the fast path for plain requests. The fast path leaves every failed request to the handler, so it
// counts only the requests that succeed.
func (e *Endpoint) quick(hits *replica.HitCounter) func(string, []byte, []byte) ([]byte, string, bool) {
	return func(contentType string, body, into []byte) (response []byte, miss string, ok bool) {
		as := encodingOf(contentType)
		q := requestPool.Get().(*request)
		defer q.release()
		if as.read(body, q) != nil || e.find(q) != nil {
			return into, "", false
		}
		e.counts.observe(hits, len(q.Tokens), q.pods)
		return as.append(into, q), "", true
	}
}
