package jobs

import (
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// MaxRequests is the highest number of prefetch requests that one drain or warm-up can have in flight.
const MaxRequests = 64

// shortPrefetchTimeout is the timeout of a prefetch that is not expected to transfer much.
const shortPrefetchTimeout = 10 * time.Second

// Limits of how often a job polls a server for the end of a prefetch.
const (
	minPrefetchPoll = 50 * time.Millisecond
	maxPrefetchPoll = time.Second
	// prefetchPollSpacing keeps all prefetches of one job together at 250 polls per second.
	prefetchPollSpacing = 4 * time.Millisecond
)

// Reasons why a prefetch has no result, besides a *plan.Error.
var (
	errPrefetchTimeout = errors.New("the prefetch did not finish in time")
	errTargetLeft      = errors.New("the target has left or restarted")
)

// prefetch makes a server load a prompt, and waits for the result. The error is a *plan.Error if the submission fails,
// errPrefetchTimeout after timeout, or errTargetLeft if the server's registration changes.
func (r *Run) prefetch(t *plan.Task, server directory.Server, prompt plan.Prompt,
	timeout time.Duration) (result plan.PrefetchResult, err error) {
	if !t.Within(timeout, func(t *plan.Task) { result, err = r.prefetchWhile(t, server, prompt, nil) }) {
		return plan.PrefetchResult{}, errPrefetchTimeout
	}
	return result, err
}

// prefetchWhile is like prefetch, but has no timeout. Instead, it calls check before each poll, and gives up if that
// fails. check may be nil.
func (r *Run) prefetchWhile(t *plan.Task, server directory.Server, prompt plan.Prompt,
	check func(*plan.Task) error) (plan.PrefetchResult, error) {
	r.runningPrefetches++
	defer func() { r.runningPrefetches-- }()

	if !r.stillRegistered(server) {
		t.Sleep(0) // Callers rely on a prefetch never ending in the step that starts it.
		return plan.PrefetchResult{}, errTargetLeft
	}
	submit := &plan.Prefetch{Server: server, Prompt: prompt}
	t.Do(submit)
	switch {
	case submit.Err != nil:
		return plan.PrefetchResult{}, fmt.Errorf("prefetch on %s failed: %w", Quote(server.ID), submit.Err)
	case submit.ID == "":
		return plan.PrefetchResult{Forgotten: true}, nil
	}
	return r.awaitPrefetch(t, server, submit.ID, check)
}

// awaitPrefetch polls a prefetch until it ends. The server keeps a record until then, so if the wait fails or the task
// is stopped, the leader continues to poll in the background.
func (r *Run) awaitPrefetch(t *plan.Task, server directory.Server, id string,
	check func(*plan.Task) error) (plan.PrefetchResult, error) {
	acceptedAt := r.Now()
	ended := false
	defer func() {
		if !ended {
			r.Launch(&plan.Abandon{ServerID: server.ID, ID: id})
		}
	}()
	for {
		if check != nil {
			if err := check(t); err != nil {
				return plan.PrefetchResult{}, err
			}
		}
		t.Sleep(r.pollDelay(acceptedAt))
		if !r.stillRegistered(server) {
			return plan.PrefetchResult{}, errTargetLeft
		}
		poll := &plan.Poll{Server: server, ID: id}
		t.Do(poll)
		if poll.Ended {
			ended = true
			return poll.Result, nil
		}
	}
}

// pollDelay returns the time until the next poll of a prefetch. It grows with its age and with the number of running
// prefetches.
func (r *Run) pollDelay(acceptedAt time.Time) time.Duration {
	delay := time.Duration(r.runningPrefetches) * max(prefetchPollSpacing, r.Since(acceptedAt)/MaxRequests)
	return min(max(delay, minPrefetchPoll), maxPrefetchPoll)
}

// stillRegistered reports whether a server still has the given registration.
func (r *Run) stillRegistered(server directory.Server) bool {
	current, registered := r.Directory.Server(server.ID)
	return registered && current.RegistrationID == server.RegistrationID
}
