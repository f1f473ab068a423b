package servers

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Limits of how often a job polls a server for the end of a prefetch.
const (
	// minPrefetchPoll is the shortest delay between two status requests for one prefetch.
	minPrefetchPoll = 50 * time.Millisecond
	// maxPrefetchPoll is the longest delay between two status requests for one prefetch.
	maxPrefetchPoll = time.Second
	// prefetchPollSpacing keeps all loads of one job together at 250 polls per second.
	prefetchPollSpacing = 4 * time.Millisecond
)

// noLayoutMessage is the text in LMCache's rejection of a prefetch when no engine with the requested model and world
// size has connected to the server yet.
const noLayoutMessage = "no layout registered"

// prefetchResult is the outcome of a prefetch that has ended.
type prefetchResult struct {
	// forgotten is true if the server no longer knows the prefetch, so the counts are unknown.
	forgotten bool
	// foundKeys of totalKeys are in the server's L1, including the keys that were there before.
	foundKeys, totalKeys int64
}

// foundAll reports whether the server had all keys of the prompt in L1 when the prefetch ended.
func (r prefetchResult) foundAll() bool { return !r.forgotten && r.foundKeys >= r.totalKeys }

// pollPrefetch asks a server whether a prefetch has ended. The server drops a prefetch only when it is
// polled after its end, so every prefetch should be polled until then. An error counts as not ended.
func (c *Client) pollPrefetch(ctx context.Context, server directory.Server, id string) (r prefetchResult, ended bool) {
	status, body, err := c.Prefetched(ctx, server, id)
	if err != nil {
		return r, false
	}
	if status == http.StatusNotFound {
		return prefetchResult{forgotten: true}, true
	}
	var response struct {
		Status    string `json:"status"`
		FoundKeys int64  `json:"found_keys"`
		TotalKeys int64  `json:"total_keys"`
	}
	if json.Unmarshal(body, &response) != nil || response.Status != "completed" {
		return r, false
	}
	return prefetchResult{foundKeys: response.FoundKeys, totalKeys: response.TotalKeys}, true
}

// awaitPrefetch sends one prefetch request to a server and polls until the prefetch ends. inFlight returns how many
// prefetches the job is polling, which lengthens the poll interval. It returns errPrefetchTimeout after timeout, and
// errTargetLeft if the server's registration changes. If it returns before an accepted prefetch has ended, it hands
// the prefetch to the prefetchCleaner.
func (deps *jobDeps) awaitPrefetch(ctx context.Context, server directory.Server, request Prompt,
	timeout time.Duration, inFlight func() int64) (prefetchResult, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errPrefetchTimeout)
	defer cancel()
	submitted, err := deps.client.Prefetch(ctx, server, request)
	switch {
	case ctx.Err() != nil:
		deps.cleaner.add(server.ID, submitted.ID)
		return prefetchResult{}, context.Cause(ctx)
	case err != nil:
		return prefetchResult{}, fmt.Errorf("prefetch on %s failed: %w", Quote(server.ID), err)
	case submitted.ID == "":
		return prefetchResult{forgotten: true}, nil
	}
	for began := time.Now(); backoff.Sleep(ctx, prefetchPollDelay(time.Since(began), inFlight())); {
		if current, registered := deps.directory.Server(server.ID); !registered || current.Lease != server.Lease {
			deps.cleaner.add(server.ID, submitted.ID)
			return prefetchResult{}, errTargetLeft
		}
		if result, ended := deps.client.pollPrefetch(ctx, server, submitted.ID); ended {
			return result, nil
		}
	}
	deps.cleaner.add(server.ID, submitted.ID)
	return prefetchResult{}, context.Cause(ctx)
}

// prefetchPollDelay returns the delay before the next poll of a prefetch. It grows with the age of the
// prefetch and with the number of prefetches that the job has in flight.
func prefetchPollDelay(age time.Duration, inFlight int64) time.Duration {
	delay := time.Duration(inFlight) * max(prefetchPollSpacing, age/MaxRequests)
	return min(max(delay, minPrefetchPoll), maxPrefetchPoll)
}
