package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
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
	// veryLongBody holds about 160,000 tokens.
	veryLongBody = 1 << 20
	// maxQueuedBodies limits the requests that wait for the budget. The rest of their bodies stays in the network.
	maxQueuedBodies = 1024
	// reservedBodies is how many of each route may wait in any case, so that a flood of pins does not lock out a move.
	reservedBodies = 64
	// admissionWait is how long they wait if the client specifies no timeout. It equals the default wait for a worker.
	admissionWait = 40 * time.Second
	// overflowBytes is the total size of the bodies that found the queue full, and are read only to recognize a retry.
	overflowBytes = bodyBudgetBytes
	// overflowWait is how long such a body waits for its part of them.
	overflowWait = time.Second
)

var errQueueFull = fmt.Errorf("%d other long commands are waiting to be read", maxQueuedBodies)

// bodyBudget admits bodies in order of arrival.
type bodyBudget struct {
	bytes        *semaphore.Weighted
	overflow     *semaphore.Weighted
	used, queued atomic.Int64
	released     atomic.Int64 // in total
}

func newBodyBudget() *bodyBudget {
	return &bodyBudget{bytes: semaphore.NewWeighted(bodyBudgetBytes), overflow: semaphore.NewWeighted(overflowBytes)}
}

// bodyCost returns what a body counts for. size is negative if it is unknown.
func bodyCost(size int64) int64 {
	if size < 0 || size > maxBodyCost {
		return maxBodyCost
	}
	return size
}

// acquire waits until a route's body may be read. size is its bodyCost. release is idempotent.
func (b *bodyBudget) acquire(ctx context.Context, route *routeLoad, size int64) (release func(), err error) {
	defer b.queued.Add(-1)
	defer route.queuedBodies.Add(-1)
	isFull := b.queued.Add(1) > maxQueuedBodies
	isReserveUsed := route.queuedBodies.Add(1) > reservedBodies
	if isFull && isReserveUsed {
		return nil, errQueueFull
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

// acquireOverflow is like acquire, for a body that has found the queue full.
func (b *bodyBudget) acquireOverflow(ctx context.Context, size int64) (release func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, overflowWait)
	defer cancel()
	if b.overflow.Acquire(ctx, size) != nil {
		return nil, errQueueFull
	}
	return sync.OnceFunc(func() { b.overflow.Release(size) }), nil
}

// collectGarbage starts a collection whenever very long bodies worth half of the budget have been released. The runtime
// would wait until the heap has doubled, although most of it may be the prompts of waiting commands. Ordinary bodies do
// not count, because a flood of them would keep the collector running.
func (b *bodyBudget) collectGarbage(released int64) {
	const interval = bodyBudgetBytes / 2
	if released < veryLongBody {
		return
	}
	if total := b.released.Add(released); total/interval != (total-released)/interval {
		go runtime.GC()
	}
}

// withRouteBody reads and validates a request's body, and calls f with it. The long body of a command first waits for
// the budget. A command keeps its reservations until f returns, or passes its request to releaseBody.
//
// Ownership: unless the route is a command, the body is valid only until f returns.
func (s *Server) withRouteBody(w http.ResponseWriter, r *http.Request, rt Route,
	f func(r *http.Request, body validBody) error) error {
	if !rt.Command {
		return s.WithBody(w, r, func(text []byte) error {
			values, err := rt.validate(r, text)
			if err != nil {
				return err
			}
			return f(r, validBody{text: text, values: values})
		})
	}
	reserved := &reservations{}
	defer reserved.release()
	defer func() { reserved.ticket.Return(admission.Inconclusive) }() // unless it has been returned already
	text, err := s.readCommand(w, r, rt, reserved)
	if err != nil {
		return err
	}
	body, err := s.decodeCommand(r, rt, text, reserved)
	if err != nil {
		return err
	}
	return f(r.WithContext(context.WithValue(r.Context(), reservationsKey{}, reserved)), body)
}

// validBody is a request's body that matches the schema of its route.
type validBody struct {
	text    []byte
	values  rest.Values
	command admission.Command // zero unless the route has Targets
}

// readCommand reads the body of a command, and adds its part of the budget to reserved.
func (s *Server) readCommand(w http.ResponseWriter, r *http.Request, rt Route, reserved *reservations) ([]byte, error) {
	isAdmitted := false
	text, err := s.ReadReservedBody(w, r, shortBody, func([]byte, int64) (err error) {
		if !isAdmitted {
			err = s.admitBody(w, r, rt, reserved)
			isAdmitted = err == nil
		}
		return err
	})
	if size := int64(len(text)); isAdmitted {
		reserved.add(func() { s.bodies.collectGarbage(size) })
	}
	return text, err
}

// admitBody waits for the budget. That time does not count toward the client's time for sending the body.
func (s *Server) admitBody(w http.ResponseWriter, r *http.Request, rt Route, reserved *reservations) error {
	q := rest.QueryOf(r)
	timeout := cmp.Or(q.Timeout(), admissionWait)
	if !q.Boolean("wait", true) {
		timeout = min(timeout, DefaultHold)
	}
	ctx, cancel := context.WithTimeout(r.Context(), remainingTime(r, timeout))
	defer cancel()

	connection := http.NewResponseController(w)
	_ = connection.SetReadDeadline(time.Time{}) // Only a request without a connection has no deadlines.
	cost := bodyCost(r.ContentLength)
	var release func()
	err := rt.checkBacklog(q.Timeout())
	if err == nil {
		release, err = s.bodies.acquire(ctx, rt.load, cost)
	}
	if errors.Is(err, errQueueFull) || errors.Is(err, errBacklogTooLong) {
		reserved.refusal = err
		release, err = s.bodies.acquireOverflow(ctx, cost)
	}
	_ = connection.SetReadDeadline(time.Now().Add(s.BodyTimeout))
	if err != nil {
		if r.Context().Err() != nil {
			return r.Context().Err()
		}
		return s.refuse(rt, err)
	}
	reserved.add(release)
	return nil
}

// notAdmitted returns the error for a request that exceeds a limit of this replica. An earlier request with the same
// operation ID may still be running.
func notAdmitted(err error) error {
	return rest.Problemf(rest.CodeBusy, "this request was not started, so keep its event ID if you retry: %v", err)
}
