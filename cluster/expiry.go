package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"
)

// A request that a follower forwards to the leader can stall in the network. If it ran after the follower had reported
// a timeout, it could undo what the client did next: a delayed "forget" removes an engine that has registered again,
// and a delayed "cancel" ends a newer drain. So each forwarded request has an expiry time, and the leader rejects it
// afterwards.
//
// The expiry time is expressed on the leader's monotonic clock, which followers learn from the responses to their
// reports. The wall clocks of the replicas do not matter.

// headerExpires has the leader's term and the expiry time of a request, in nanoseconds of the leader's clock. Older
// releases neither send nor check it.
const headerExpires = "Kvctrl-Expires"

// maxTransit is the longest time that a forwarded request may take to reach the leader.
const maxTransit = 5 * time.Second

// leaderClock is a reading of the leader's clock.
type leaderClock struct {
	term     uint64
	reading  time.Duration
	received time.Time // on this node's clock
}

// withExpiry returns a copy of r with the context ctx and an expiry time that is no later than ctx's deadline. The
// request has no expiry time if the leader of this term has not responded to a report yet.
func (n *Node) withExpiry(ctx context.Context, r *http.Request) *http.Request {
	r = r.Clone(ctx)
	clock := n.leaderInfo.clock.Load()
	if clock == nil || clock.reading == 0 || clock.term != n.raft().CurrentTerm() {
		return r
	}
	validFor := maxTransit
	if deadline, ok := ctx.Deadline(); ok {
		validFor = min(validFor, time.Until(deadline))
	}
	// The rates of two clocks differ by less than a tenth, so the leader's clock shows at least leaderNow.
	elapsed := time.Since(clock.received)
	leaderNow := clock.reading + elapsed - elapsed/10
	if r.Header == nil {
		r.Header = http.Header{}
	}
	r.Header.Set(headerExpires, fmt.Sprintf("%d %d", clock.term, leaderNow+validFor))
	return r
}

// rejectExpired wraps a peer handler so that it never sees a request that has expired or was sent in another term. The
// sender, if it still waits, knows from the response that nothing was done, and may retry.
func (n *Node) rejectExpired(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		header := r.Header.Get(headerExpires)
		if header == "" || !n.expired(header) {
			next.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusServiceUnavailable)
		_ = json.NewEncoder(w).Encode(map[string]string{
			"code": "expired", "detail": "the forwarded request reached the leader too late and was not executed",
		})
	})
}

// expired reports whether a request with this value of headerExpires must be rejected.
func (n *Node) expired(header string) bool {
	var term uint64
	var expires time.Duration
	if _, err := fmt.Sscanf(header, "%d %d", &term, &expires); err != nil || !n.started.Load() {
		return true
	}
	return term != n.raft().CurrentTerm() || time.Since(n.startedAt) > expires
}
