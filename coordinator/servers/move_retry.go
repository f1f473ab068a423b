package servers

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A move retries a request that failed with a connection error, so that one lost request does not fail the move.
const (
	// maxRequestRetries is how often a move repeats one request after the first attempt.
	maxRequestRetries = 2
	// requestRetryInterval is the delay before each retry of a move's request.
	requestRetryInterval = 250 * time.Millisecond
	// requestRetryWindow is the time after the first attempt within which a retry may start. It allows one retry after
	// a dial timeout, and none after a request timeout, because the caller of Commander.Move may be waiting.
	requestRetryWindow = dialTimeout + time.Second
)

// requestRetries is the retry budget of one request of a move. It limits both the number of retries and their time
// span.
type requestRetries struct {
	// remaining is the number of retries that are left.
	remaining int
	// deadline is the time after which no further retry is granted.
	deadline time.Time
}

// newRequestRetries returns a budget of maxRequestRetries retries that expires requestRetryWindow after
// firstAttempt.
func newRequestRetries(firstAttempt time.Time) *requestRetries {
	return &requestRetries{remaining: maxRequestRetries, deadline: firstAttempt.Add(requestRetryWindow)}
}

// wait uses up one retry, sleeps for requestRetryInterval and returns true. It returns false if no retry is left,
// the deadline has passed or ctx ends.
func (r *requestRetries) wait(ctx context.Context) bool {
	if r.remaining == 0 || time.Now().After(r.deadline) {
		return false
	}
	r.remaining--
	return backoff.Sleep(ctx, requestRetryInterval)
}
