package relay

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// replicas are where the coordinator answers. They are asked in turn, beginning with the one
// that did best last.
type replicas struct {
	urls []*url.URL
	best atomic.Int32
	keys keys
	http http.RoundTripper

	asking sync.WaitGroup // goroutines that wait for a replica
}

func newReplicas(urls []*url.URL, security *tls.Config) *replicas {
	if len(urls) == 1 { // which may stand for several: a second connection may reach another one
		urls = append(urls, urls[0])
	}
	s := &replicas{urls: urls, http: &http.Transport{
		Proxy:               nil, // the replicas are near
		DialContext:         (&net.Dialer{Timeout: 2 * time.Second}).DialContext,
		TLSClientConfig:     security,
		TLSHandshakeTimeout: 2 * time.Second,
		DisableCompression:  true,            // answers pass as they are
		IdleConnTimeout:     5 * time.Second, // less than LMCache's coordinator keeps them
		MaxIdleConnsPerHost: 16,
	}}
	s.best.Store(rand.Int32N(int32(len(urls)))) // the relays of a fleet have the same list
	return s
}

// after returns the replica that is asked as the n-th, if the first one asked was best.
func (s *replicas) after(best, n int32) int32 { return (best + n) % int32(len(s.urls)) }

// send sends a request to one replica.
func (s *replicas) send(to int32, req *http.Request) (*http.Response, error) {
	base, u := s.urls[to], *req.URL
	u.Scheme, u.Host, u.User = base.Scheme, base.Host, nil
	u.Path, u.RawPath = base.Path+u.Path, base.EscapedPath()+req.URL.EscapedPath()
	req.URL, req.Host = &u, ""
	return s.http.RoundTrip(req)
}

// result is what came of asking one replica.
type result struct {
	from int32
	resp *http.Response // nil after an error
	err  error
}

// ask brings a request to the replicas, beginning with the one that did best last, until one answers it. One
// that fails is followed by the next at once. If the request may be carried out twice, one that says nothing
// is followed after patience, and those that have failed are asked again until hold is over.
//
// more is what was not read of a long body, and nil for others.
func (s *replicas) ask(req *http.Request, body []byte, more io.Reader) (*http.Response, error) {
	best, all, twice := s.best.Load(), int32(len(s.urls)), more == nil && repeatable(req)
	answers, running := make(chan result, all), map[int32]context.CancelFunc{}
	defer func() {
		for _, end := range running {
			end()
		}
	}()
	last := result{err: fmt.Errorf("no replica responded within %s", hold)} // the best one that is no answer
	next, pause, late := time.After(0), patience, (<-chan time.Time)(nil)
	if twice {
		late = time.After(hold)
	}
	for n := int32(0); ; {
		select {
		case <-next:
			if n > 0 && n%all == 0 && last.stays(req) {
				return last.resp, nil
			}
			to := s.after(best, n)
			if n++; running[to] == nil {
				ctx, end := context.WithCancel(req.Context())
				running[to] = end
				s.start(to, req.Clone(ctx), body, more, answers)
			}
			if next = nil; twice {
				next = time.After(patience)
			}
		case r := <-answers:
			delete(running, r.from)
			if r.answers(twice) || more != nil && r.err == nil {
				s.best.Store(r.from)
				last.drop()
				return r.resp, r.err
			}
			if last.resp == nil || r.err == nil && !mayPass(r.resp) {
				last, r = r, last
			}
			r.drop()
			switch {
			case n%all != 0:
				next = time.After(0)
			case !twice, len(running) == 0 && last.stays(req):
				return last.resp, last.err
			default:
				next = time.After(pause)
				pause = min(2*pause, longPause)
			}
		case <-late:
			return last.resp, last.err
		case <-req.Context().Done():
			last.drop()
			return nil, req.Context().Err()
		}
	}
}

// start sends a request to one replica, in a goroutine that ends with the request's context.
func (s *replicas) start(to int32, req *http.Request, body []byte, more io.Reader, answers chan<- result) {
	if req.Body = http.NoBody; more != nil {
		req.Body = io.NopCloser(io.MultiReader(bytes.NewReader(body), more))
	} else if req.ContentLength = int64(len(body)); len(body) > 0 {
		req.Body = io.NopCloser(bytes.NewReader(body))
	}
	s.asking.Go(func() {
		resp, err := s.send(to, req)
		answers <- result{to, resp, err} // which has room for all replicas
	})
}

// answers reports whether no other replica needs to be asked. One that knows nothing of a server, or does not
// know an endpoint, may be new, or of an older version. What must not be done twice is over, unless nobody has
// begun it.
func (r *result) answers(twice bool) bool {
	switch {
	case !twice && r.err != nil:
		var op *net.OpError
		return !errors.As(r.err, &op) || op.Op != "dial"
	case !twice:
		return !untouched(r.resp)
	case r.err != nil:
		return false
	}
	status := r.resp.StatusCode
	return status < 500 && status != http.StatusNotFound && (status/100 != 3 || status == http.StatusNotModified)
}

// stays reports whether asking again would not change an answer. Whoever reads is told at once that
// replicas are not ready.
func (r *result) stays(req *http.Request) bool {
	return r.resp != nil && (!mayPass(r.resp) || req.Method == http.MethodGet || req.Method == http.MethodHead)
}

func (r *result) drop() {
	if r.resp != nil {
		r.resp.Body.Close()
	}
}

// mayPass reports whether an answer says that the trouble may be gone soon.
func mayPass(r *http.Response) bool {
	return r.StatusCode >= http.StatusBadGateway && r.StatusCode <= http.StatusGatewayTimeout
}

// untouched reports whether a replica says that nobody has begun a request. The answer can still be read.
func untouched(resp *http.Response) bool {
	if resp.StatusCode != http.StatusServiceUnavailable {
		return false
	}
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 64<<10))
	resp.Body.Close()
	resp.Body = io.NopCloser(bytes.NewReader(text))
	var said struct{ Code rest.Code }
	return json.Unmarshal(text, &said) == nil && rest.Kinds[said.Code].Verdict == rest.NotDone
}

// close waits for requests, whose contexts must have ended.
func (s *replicas) close() {
	s.asking.Wait()
	(&http.Client{Transport: s.http}).CloseIdleConnections()
}

// maxReplay is the largest body in bytes that is kept, so that it can be sent to a second
// replica.
const maxReplay = 8 << 20

// repeatable reports whether a request that is carried out twice does no harm. Pins count,
// and a finished prefetch is shown once.
func repeatable(req *http.Request) bool {
	path := req.URL.Path
	switch {
	case strings.HasPrefix(path, "/cache/"):
		return false
	case req.Method == http.MethodPost:
		return path == "/instances" || path == "/query" || strings.HasPrefix(path, "/directory/")
	}
	return slices.Contains([]string{"GET", "HEAD", "PUT", "DELETE", "OPTIONS"}, req.Method)
}

// keyless reports whether LMCache's MP servers never show their key with a request: those for peers
// and for fragments of prompts.
func keyless(req *http.Request) bool {
	what := req.Method + " " + req.URL.Path
	return what == "GET /instances" || what == "POST /directory/blend-lookup"
}

// RoundTrip passes a request on: replicas are a http.RoundTripper.
func (s *replicas) RoundTrip(req *http.Request) (*http.Response, error) {
	var body []byte
	var more io.Reader
	if req.Body != nil && req.Body != http.NoBody {
		var err error
		if body, err = io.ReadAll(io.LimitReader(req.Body, maxReplay+1)); err != nil {
			return nil, err
		}
		if len(body) > maxReplay {
			more = req.Body
		}
	}
	sent := req.Header
	if keyless(req) && !copyKey(http.Header{}, sent) {
		req = req.Clone(req.Context())
		s.keys.show(req.Header)
	}
	resp, err := s.ask(req, body, more)
	if err == nil && resp.StatusCode != http.StatusUnauthorized && resp.StatusCode != http.StatusForbidden {
		s.keys.learn(sent)
	}
	return resp, err
}

// unanswered answers a request that no replica has answered.
func (r *Relay) unanswered(w http.ResponseWriter, req *http.Request, err error) {
	if req.Context().Err() != nil { // the client has gone
		panic(http.ErrAbortHandler)
	}
	r.Logger.Warn("relayed request failed on all replicas of the coordinator",
		"method", req.Method, "path", req.URL.Path, "error", err)
	unavailable(w, problem{fmt.Sprintf("no coordinator responded: %v", err), "no_coordinator"})
}

// keys are the headers with the API key that an MP server presented last. The relay shows them
// with the events that it delivers, and has them in memory only.
type keys struct{ last atomic.Pointer[http.Header] }

var keyHeaders = []string{"Authorization", "X-Lmcache-Api-Key"}

// learn keeps the key of a request, if it has one.
func (k *keys) learn(from http.Header) {
	if key := (http.Header{}); copyKey(key, from) {
		k.last.Store(&key)
	}
}

// show adds the key to a request.
func (k *keys) show(to http.Header) {
	if key := k.last.Load(); key != nil {
		copyKey(to, *key)
	}
}

func copyKey(to, from http.Header) (any bool) {
	for _, name := range keyHeaders {
		if v := from.Values(name); len(v) > 0 {
			to[name], any = v, true
		}
	}
	return any
}
