package replica

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// This file bounds the memory of the commands that are being read and decoded. A command needs the budget only until
// the leader has accepted it (follow.go), so no engine can keep it in use, and it needs no shares.

const (
	// bodyBudgetBytes is the total size of the bodies. Decoded, a usual prompt takes four times as much.
	bodyBudgetBytes = 32 << 20
	// maxBodyCost is the most that one body counts for, so that a slow upload cannot stop all others. A body of that
	// size can already hold the longest prompt.
	maxBodyCost = bodyBudgetBytes / 4
	// shortBody is the size up to which a body is free. Its connection takes about as much memory.
	shortBody = 32 << 10
	// maxQueuedBodies limits the requests that wait for the budget. The rest of their bodies stays in the network.
	maxQueuedBodies = 1024
	// admissionWait is how long they wait if the client specifies no timeout. It equals the default wait for a worker.
	admissionWait = 40 * time.Second
)

// bodyBudget admits bodies in order of arrival.
type bodyBudget struct {
	bytes        *semaphore.Weighted
	used, queued atomic.Int64
	released     atomic.Int64 // in total
}

func newBodyBudget() *bodyBudget { return &bodyBudget{bytes: semaphore.NewWeighted(bodyBudgetBytes)} }

// acquire waits until a body of the given size may be read, which is negative if it is unknown. release is idempotent.
func (b *bodyBudget) acquire(ctx context.Context, size int64) (release func(), err error) {
	if size < 0 || size > maxBodyCost {
		size = maxBodyCost
	}
	defer b.queued.Add(-1)
	if b.queued.Add(1) > maxQueuedBodies {
		return nil, fmt.Errorf("%d other long commands are waiting to be read", maxQueuedBodies)
	}
	if b.bytes.Acquire(ctx, size) != nil {
		return nil, fmt.Errorf("other long commands have used the %d MiB for their bodies for too long",
			bodyBudgetBytes>>20)
	}
	b.used.Add(size)
	return sync.OnceFunc(func() {
		b.used.Add(-size)
		b.bytes.Release(size)
	}), nil
}

// collectGarbage starts a collection whenever bodies worth half of the budget have been released. The runtime would
// wait until the heap has doubled, although most of it may be the prompts of waiting commands.
func (b *bodyBudget) collectGarbage(released int64) {
	const interval = bodyBudgetBytes / 2
	if total := b.released.Add(released); total/interval != (total-released)/interval {
		go runtime.GC()
	}
}

// withRouteBody reads a request's body and calls f with it. The long body of a command first waits for the budget, and
// holds it until f returns, or passes its request to releaseBody.
//
// Ownership: unless the route is a command, body is valid only until f returns.
func (s *Server) withRouteBody(w http.ResponseWriter, r *http.Request, rt Route,
	f func(r *http.Request, body []byte) error) error {
	if !rt.Command {
		return s.WithBody(w, r, func(body []byte) error { return f(r, body) })
	}
	var release func()
	body, err := s.ReadReservedBody(w, r, shortBody, func([]byte, int64) (err error) {
		if release == nil {
			release, err = s.admitBody(w, r)
		}
		return err
	})
	if releaseBudget, size := release, int64(len(body)); release != nil {
		release = sync.OnceFunc(func() {
			releaseBudget()
			s.bodies.collectGarbage(size)
		})
		defer release()
		r = r.WithContext(context.WithValue(r.Context(), releaseKey{}, release))
	}
	if err != nil {
		return err
	}
	return f(r, body)
}

// releaseKey is the context key of the function that returns a request's part of the budget.
type releaseKey struct{}

// releaseBody returns a request's part of the budget, if it has one. The caller must no longer refer to the body.
func releaseBody(r *http.Request) {
	if release, ok := r.Context().Value(releaseKey{}).(func()); ok {
		release()
	}
}

// admitBody waits for the budget. That time does not count toward the client's time for sending the body.
func (s *Server) admitBody(w http.ResponseWriter, r *http.Request) (release func(), err error) {
	q := rest.QueryOf(r)
	timeout := cmp.Or(q.Timeout(), admissionWait)
	if !q.Boolean("wait", true) {
		timeout = min(timeout, DefaultHold)
	}
	ctx, cancel := context.WithTimeout(r.Context(), remainingTime(r, timeout))
	defer cancel()

	connection := http.NewResponseController(w)
	_ = connection.SetReadDeadline(time.Time{}) // Only a request without a connection has no deadlines.
	release, err = s.bodies.acquire(ctx, r.ContentLength)
	_ = connection.SetReadDeadline(time.Now().Add(s.BodyTimeout))
	if err != nil {
		return nil, cmp.Or(r.Context().Err(), notAdmitted(err))
	}
	return release, nil
}

// notAdmitted returns the error for a request that exceeds a limit of this replica. An earlier request with the same
// operation ID may still be running.
func notAdmitted(err error) error {
	return rest.Problemf(rest.CodeBusy, "this request was not started, so keep its event ID if you retry: %v", err)
}
