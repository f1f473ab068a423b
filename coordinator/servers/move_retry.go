package servers

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// A move retries a request that failed with a connection error, so that one lost request does not fail the move.
const (
	maxRequestRetries    = 2
	requestRetryInterval = 250 * time.Millisecond
	// requestRetryWindow is the time after the first attempt within which a retry may start. It allows one retry after
	// a dial timeout, and none after a request timeout, because the caller of Commander.Move may be waiting.
	requestRetryWindow = dialTimeout + time.Second
)

// requestRetries is the retry budget of one request.
type requestRetries struct {
	remaining int
	deadline  time.Time
}

func newRequestRetries(firstAttempt time.Time) *requestRetries {
	return &requestRetries{remaining: maxRequestRetries, deadline: firstAttempt.Add(requestRetryWindow)}
}

// wait pauses before a retry. It returns false if the budget is exhausted or ctx ends.
func (r *requestRetries) wait(ctx context.Context) bool {
	if r.remaining == 0 || time.Now().After(r.deadline) {
		return false
	}
	r.remaining--
	return backoff.For(ctx, requestRetryInterval)
}
