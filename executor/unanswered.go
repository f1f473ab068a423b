package executor

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// A request that has timed out may still be in its worker's socket. The next command has a new connection, and libzmq
// serves connections in no particular order, so it could overtake that request. The worker therefore gets no command
// until it has responded again.

const (
	// drainTime separates two health checks. The first may overtake the old request too, but the worker then reads the
	// rest of its socket, and the second waits while it executes that.
	drainTime = 100 * time.Millisecond
	// departedMemory is how long a worker is remembered while it is not registered. One that hangs expires, and
	// registers again when it recovers.
	departedMemory = time.Hour
)

// unansweredWorkers are the workers that have not responded to their latest command. It is safe for concurrent use
// after load.
type unansweredWorkers struct {
	mu     sync.Mutex
	since  map[registry.WorkerRef]time.Time
	pruned time.Time
}

// load reads the workers that earlier leaders have left with an unanswered request.
//
// Only a response to a command that was accepted later shows that a worker is past such a request. The order in which
// the operations have finished does not show that, because a command can leave its queues before it finishes.
func (u *unansweredWorkers) load(reg *registry.Registry) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.since = map[registry.WorkerRef]time.Time{}
	answered := map[registry.WorkerRef]registry.Micros{} // when each worker's latest answered command was accepted
	for command := range reg.FinishedSince(0) {
		if _, isForEngine := eventIDPrefixes[command.Kind]; !isForEngine {
			continue
		}
		for _, w := range command.Workers {
			switch {
			case answered[w.WorkerRef] > command.Created || w.Error == timeouts.NoRequest:
			case w.State == registry.EventDone:
				answered[w.WorkerRef] = command.Created
			case w.State == registry.EventTimedOut, w.State == registry.EventInterrupted:
				u.since[w.WorkerRef] = time.Now()
			}
		}
	}
}

func (u *unansweredWorkers) add(reg *registry.Registry, w registry.WorkerRef) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.since[w] = time.Now()
	if time.Since(u.pruned) < departedMemory {
		return
	}
	u.pruned = time.Now()
	maps.DeleteFunc(u.since, func(w registry.WorkerRef, since time.Time) bool {
		_, isRegistered := reg.Worker(w)
		return !isRegistered && time.Since(since) > departedMemory
	})
}

// among returns the tasks whose workers have an unanswered request.
func (u *unansweredWorkers) among(tasks []task) (found []task) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, t := range tasks {
		if _, ok := u.since[t.worker.WorkerRef]; ok {
			found = append(found, t)
		}
	}
	return found
}

func (u *unansweredWorkers) remove(tasks []task) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, t := range tasks {
		delete(u.since, t.worker.WorkerRef)
	}
}

func (u *unansweredWorkers) has(w registry.WorkerRef) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	_, ok := u.since[w]
	return ok
}

// removeAsOf removes a worker, unless it has left another request unanswered after the given time.
func (u *unansweredWorkers) removeAsOf(w registry.WorkerRef, at time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.since[w].After(at) {
		delete(u.since, w)
	}
}

// silentWorkersError has the reason for each worker that has not responded again.
type silentWorkersError map[registry.WorkerRef]string

func (e silentWorkersError) Error() string {
	var faults []string
	for w, reason := range e {
		faults = append(faults, fmt.Sprintf("worker %q/%d %s", w.Instance, w.Worker, reason))
	}
	slices.Sort(faults)
	return strings.Join(faults, "; ")
}

// awaitUnanswered waits until the workers of some tasks have finished their earlier requests. It returns a
// silentWorkersError, or ErrBusy if the deadline has left them too little time.
func (op *operation) awaitUnanswered(ctx context.Context, tasks []task) error {
	if len(tasks) == 0 {
		return nil
	}
	if err := op.awaitHealth(ctx, tasks); err != nil {
		return err
	}
	backoff.Sleep(ctx, min(drainTime, op.command.Deadline/4))
	return op.awaitHealth(ctx, tasks)
}

// awaitHealth is one of the two rounds of awaitUnanswered.
func (op *operation) awaitHealth(ctx context.Context, tasks []task) error {
	e := op.executor
	silent := silentWorkersError{}
	var probes []*probe
	for _, t := range tasks {
		probes = append(probes, e.probe(t.source, healthCheck, shortCheck))
	}
	for _, p := range probes {
		for !isClosed(p.done) && ctx.Err() == nil {
			if op.command.hasPartner() {
				op.dest.watch()
			}
			e.awaitResponse(ctx, p, watchInterval)
		}
		switch waited := e.probes.silenceOf(p).total; {
		case isClosed(p.done) && p.result() != nil:
			silent[p.WorkerRef] = fmt.Sprintf("could not be reached at %s, so nothing was sent: %v", p.addr, p.result())
		case isClosed(p.done):
		case waited < min(timeouts.MinWait, op.command.Deadline/2):
			return op.errBusy()
		default:
			silent[p.WorkerRef] = "has not responded since an earlier command, which it may still execute, " +
				"so nothing was sent"
		}
	}
	if len(silent) > 0 {
		return silent
	}
	return nil
}

// failUnanswered finishes a command that was not sent because of silent workers.
func (op *operation) failUnanswered(silent silentWorkersError) registry.EventFinish {
	f := failure(CauseUnreachable, fmt.Sprintf("%s: %v", op.command.Kind, silent))
	for _, w := range refsOf(op.tasks) {
		f.Workers = append(f.Workers,
			registry.WorkerOutcome{WorkerRef: w, State: f.State, Error: cmp.Or(silent[w], timeouts.NoRequest)})
	}
	return f
}
