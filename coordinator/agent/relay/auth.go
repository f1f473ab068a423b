package relay

import (
	"context"
	"io"
	"net/http"
	"strings"
	"time"
)

// The relay acknowledges events before the cluster has seen them, so it must authorize their sender itself. It trusts
// its configured key, and asks the cluster about any other credential. If the cluster does not respond, the events are
// queued as unverified, and are delivered only with their sender's own credential.

const (
	// verifyTimeout limits a check of a credential. An MP server waits 2 s for the response to its events.
	verifyTimeout = time.Second
	// senderTimeout is how long after a restart unverified events may hold up the queue, waiting for their sender to
	// present its key again. It covers several heartbeats.
	senderTimeout = 30 * time.Second
)

// authorize decides whether a request may send events.
func (s *replicaSet) authorize(req *http.Request) (credential, verdict) {
	c, isConfigured := s.keys.credentialOf(req.Header)
	// If the cluster has accepted another key, the configured one may have been revoked. It must then be checked too,
	// or the relay would deliver its events with the other key.
	if isConfigured && !s.keys.hasOtherKey() {
		return c, accepted
	}
	v, isRecent := s.keys.recentVerdict(c)
	if !isRecent {
		v = s.verify(context.WithoutCancel(req.Context()), c)
	}
	// Even during an outage, a request without a key is rejected if the MP servers are known to use one.
	if _, serversHaveKeys := s.keys.own(); v == unverified && c == anonymous && serversHaveKeys {
		return c, unauthorized
	}
	return c, v
}

// verify checks a credential by sending an empty list of events with it. It asks all replicas, because only some may
// know a new key.
func (s *replicaSet) verify(ctx context.Context, c credential) verdict {
	const noEvents = `{"batches":[]}`
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	urls := s.list.Load().urls
	verdicts := make(chan verdict, len(urls))
	for _, replica := range urls {
		s.inFlight.Go(func() {
			body := payload{ReadCloser: io.NopCloser(strings.NewReader(noEvents)), size: int64(len(noEvents))}
			verdicts <- verdictOf(s.postEvents(ctx, replica, c, body))
		})
	}
	best := unverified
	for range urls {
		best = max(best, <-verdicts)
		if best == accepted {
			break
		}
	}
	return s.keys.record(c, best)
}

// verdictOf returns what the result of postEvents says about its credential.
func verdictOf(err error) verdict {
	switch status := rejectionStatus(err); {
	case err == nil:
		return accepted
	case status == http.StatusUnauthorized:
		return unauthorized
	case status == http.StatusForbidden:
		return forbidden
	}
	return unverified
}

// confirmRejection reports whether the other replicas also refuse a credential that one has refused.
func (s *replicaSet) confirmRejection(ctx context.Context, c credential) bool {
	v, _ := s.keys.recentVerdict(c)
	return v.isRejection() || s.verify(ctx, c).isRejection()
}

// credentialFor returns the credential with which to deliver a queued body, and whether a refusal of it is final.
// Events that the relay has authorized are kept until some key works.
func (r *Relay) credentialFor(unverifiedSender string) (c credential, isFinal bool) {
	own, _ := r.replicas.keys.own()
	if unverifiedSender == "" {
		return own, false
	}
	c, isKnown := r.replicas.keys.find(unverifiedSender)
	if isKnown {
		return c, true
	}
	// The relay has restarted, and the sender has not presented its key since. The events are sent without a key, and
	// a refusal is final only when there is no point in waiting for the sender any longer.
	return c, own != anonymous && time.Since(r.startedAt) > senderTimeout
}

// isSentWithoutKey reports whether req is one of the two requests that MP servers send without their API key: peer
// discovery and CacheBlend lookups. The relay adds the key to these requests.
func isSentWithoutKey(req *http.Request) bool {
	route := req.Method + " " + req.URL.Path
	return route == "GET /instances" || route == "POST /directory/blend-lookup"
}

// isRegistrationOrHeartbeat reports whether req comes from an MP server, and needs the same role as its events.
func isRegistrationOrHeartbeat(req *http.Request) bool {
	route := req.Method + " " + req.URL.Path
	return route == "POST /instances" ||
		strings.HasPrefix(route, "PUT /instances/") && strings.HasSuffix(route, "/heartbeat")
}
