package relay

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// maxReplayBytes is the size limit of a request body that is buffered, so that it can be sent to another replica.
const maxReplayBytes = 8 << 20

// RoundTrip implements http.RoundTripper by sending req to the replicas with sendHedged.
func (s *replicaSet) RoundTrip(req *http.Request) (*http.Response, error) {
	var body []byte
	var unbuffered io.Reader
	if req.Body != nil && req.Body != http.NoBody {
		var err error
		if body, err = io.ReadAll(io.LimitReader(req.Body, maxReplayBytes+1)); err != nil {
			return nil, err
		}
		if len(body) > maxReplayBytes {
			unbuffered = unreadPart(req, len(body))
		}
	}
	c, _ := s.keys.credentialOf(req.Header)
	lendsKey := c == anonymous && isSentWithoutKey(req)
	if lendsKey {
		req = req.Clone(req.Context())
		c, _ = s.keys.own()
		c.addTo(req.Header)
	}
	resp, err := s.sendHedged(req, body, unbuffered)
	switch {
	case isRegistrationOrHeartbeat(req) && err == nil && resp.StatusCode/100 == 2:
		s.keys.record(c, accepted)
	case isRegistrationOrHeartbeat(req):
		s.keys.remember(c) // Unverified events from before a restart may be waiting for it.
	case lendsKey && c != anonymous && err == nil && resp.StatusCode == http.StatusUnauthorized:
		s.confirmRejection(req.Context(), c) // The next request then gets another key.
	}
	return resp, err
}

// unreadPart returns the rest of a request's body after n bytes. It does not read beyond the declared length, because
// the replica can respond by then. The server then closes the body, and the failed read would cut the response short.
func unreadPart(req *http.Request, n int) io.Reader {
	if req.ContentLength < 0 {
		return req.Body
	}
	return io.LimitReader(req.Body, req.ContentLength-int64(n))
}

// handleProxyError responds with 503 to a proxied request that got no response from any replica.
func (r *Relay) handleProxyError(w http.ResponseWriter, req *http.Request, err error) {
	if req.Context().Err() != nil { // The client has disconnected.
		panic(http.ErrAbortHandler)
	}
	r.Logger.Warn("relayed request failed on all replicas of the coordinator",
		"method", req.Method, "path", req.URL.Path, "error", err)
	writeUnavailable(w, errorResponse{Detail: fmt.Sprintf("no coordinator responded: %v", err), Code: "no_coordinator"})
}

// isIdempotent reports whether req may safely be executed more than once. Requests below /cache/ are not
// idempotent: pins are counted, and the result of a prefetch can be read only once.
func isIdempotent(req *http.Request) bool {
	path := req.URL.Path
	switch {
	case strings.HasPrefix(path, "/cache/"):
		return false
	case req.Method == http.MethodPost:
		return path == "/instances" || path == "/query" || strings.HasPrefix(path, "/directory/")
	}
	return slices.Contains([]string{"GET", "HEAD", "PUT", "DELETE", "OPTIONS"}, req.Method)
}

// sendHedged sends req to the replicas in turn until one returns a final response. A failed attempt is followed by
// the next immediately. If no response is final, the most informative failure is returned.
//
// An idempotent request is hedged: after hedgeDelay without a response, the next replica is tried concurrently. It
// is also retried in rounds, with backoff, until proxyTimeout. Any other request is sent to each replica at most
// once, and only if the previous attempt certainly had no effect.
//
// body is the buffered request body. If the body exceeds maxReplayBytes, unbuffered is its remainder, and the
// request is treated as not idempotent. Otherwise unbuffered is nil.
func (s *replicaSet) sendHedged(req *http.Request, body []byte, unbuffered io.Reader) (*http.Response, error) {
	list := s.list.Load()
	first := list.preferred.Load()
	numReplicas := int32(len(list.urls))
	idempotent := unbuffered == nil && isIdempotent(req)
	results := make(chan attemptResult, numReplicas)
	running := map[int32]context.CancelFunc{} // replica index -> cancels its attempt
	defer func() {
		for _, cancel := range running {
			cancel()
		}
	}()
	bestFailure := attemptResult{err: fmt.Errorf("no replica responded within %s", proxyTimeout)}
	var attempts int32
	onlyWrongURLs := true
	nextAttempt := time.After(0)
	roundDelay := backoff.Exponential{Initial: hedgeDelay, Max: maxBackoff}
	var deadline <-chan time.Time
	if idempotent {
		deadline = time.After(proxyTimeout)
	}
	for {
		select {
		case <-nextAttempt:
			roundComplete := attempts > 0 && attempts%numReplicas == 0
			if roundComplete && bestFailure.isNotWorthRetrying(req) {
				return bestFailure.resp, nil
			}
			replica := list.indexAfter(first, attempts)
			attempts++
			if running[replica] == nil {
				ctx, cancel := context.WithCancel(req.Context())
				running[replica] = cancel
				s.startAttempt(list, replica, req.Clone(ctx), body, unbuffered, results)
			}
			nextAttempt = nil
			if idempotent {
				nextAttempt = time.After(hedgeDelay)
			}
		case result := <-results:
			delete(running, result.replica)
			// A body that is too large to buffer cannot be sent again once a connection has begun to read it.
			bodyConsumed := unbuffered != nil && (result.err == nil || errors.Is(result.err, errWrongURL))
			if result.isFinal(idempotent) || bodyConsumed {
				list.preferred.Store(result.replica)
				bestFailure.closeBody()
				return result.resp, result.err
			}
			// Prefer a response to a transport error, and a permanent failure to a transient one.
			isPermanent := result.err == nil && !isTransient(result.resp)
			if bestFailure.resp == nil || isPermanent {
				bestFailure.closeBody()
				bestFailure = result
			} else {
				result.closeBody()
			}
			onlyWrongURLs = onlyWrongURLs && errors.Is(result.err, errWrongURL)
			retryIsPointless := onlyWrongURLs || bestFailure.isNotWorthRetrying(req)
			switch {
			case attempts%numReplicas != 0: // This round has untried replicas.
				nextAttempt = time.After(0)
			case !idempotent, len(running) == 0 && retryIsPointless:
				return bestFailure.resp, bestFailure.err
			default:
				nextAttempt = time.After(roundDelay.Next())
			}
		case <-deadline:
			return bestFailure.resp, bestFailure.err
		case <-req.Context().Done():
			bestFailure.closeBody()
			return nil, req.Context().Err()
		}
	}
}

// startAttempt sends req to one replica in a new goroutine, which ends with req's context. The request body is body
// followed by unbuffered. results must have capacity for one result per replica.
func (s *replicaSet) startAttempt(
	list *replicaList, replica int32, req *http.Request, body []byte, unbuffered io.Reader,
	results chan<- attemptResult,
) {
	switch {
	case unbuffered != nil:
		req.Body = io.NopCloser(io.MultiReader(bytes.NewReader(body), unbuffered))
	case len(body) > 0:
		req.Body = io.NopCloser(bytes.NewReader(body))
		req.ContentLength = int64(len(body))
	default:
		req.Body = http.NoBody
		req.ContentLength = 0
	}
	s.inFlight.Go(func() {
		resp, err := s.send(list.urls[replica], req)
		results <- attemptResult{replica: replica, resp: resp, err: err}
	})
}

// attemptResult is the outcome of sending a request to one replica.
type attemptResult struct {
	replica int32          // index in replicaList.urls
	resp    *http.Response // nil if err is set
	err     error
}

// isFinal reports whether the result should be returned to the client without trying another replica.
//
// For an idempotent request, transport errors, redirects, 5xx and 404 are not final. A 404 may come from a replica
// that is lagging or runs an older version. For any other request, every result is final unless the request
// certainly had no effect.
func (r *attemptResult) isFinal(idempotent bool) bool {
	switch {
	case !idempotent && r.err != nil:
		opErr, isOpErr := errors.AsType[*net.OpError](r.err)
		neverConnected := isOpErr && opErr.Op == "dial"
		return !neverConnected && !errors.Is(r.err, errWrongURL)
	case !idempotent:
		return !wasNotExecuted(r.resp)
	case r.err != nil:
		return false
	}
	status := r.resp.StatusCode
	isRedirect := status/100 == 3 && status != http.StatusNotModified
	return status < 500 && status != http.StatusNotFound && !isRedirect
}

// isNotWorthRetrying reports whether a failure response should be returned after one round over all replicas. Only
// transient failures get more rounds, and not for GET or HEAD, so that probes learn at once that no replica is ready.
func (r *attemptResult) isNotWorthRetrying(req *http.Request) bool {
	return r.resp != nil && (!isTransient(r.resp) || req.Method == http.MethodGet || req.Method == http.MethodHead)
}

// closeBody closes the response body, if there is a response.
func (r *attemptResult) closeBody() {
	if r.resp != nil {
		r.resp.Body.Close()
	}
}

// isTransient reports whether a response has status 502, 503 or 504, so that a retry may succeed.
func isTransient(r *http.Response) bool {
	return r.StatusCode >= http.StatusBadGateway && r.StatusCode <= http.StatusGatewayTimeout
}

// wasNotExecuted reports whether a response is a 503 whose error code guarantees that the request had no effect.
// The response body remains readable.
func wasNotExecuted(resp *http.Response) bool {
	if resp.StatusCode != http.StatusServiceUnavailable {
		return false
	}
	var body struct{ Code rest.Code }
	return json.Unmarshal(peekBody(resp), &body) == nil && rest.Kinds[body.Code].Verdict == rest.NotDone
}
