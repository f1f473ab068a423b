package executor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/registry"
)

// A move is sent only after every worker of its destination has responded. LMCache's source would otherwise wait for a
// hung peer for 30 s, and for a dead one forever, on the loop that also sends its heartbeats and cache events.

// How long a move waits for the check of its destination.
const (
	// idleTimeout is how long the destination may be silent without a command to execute.
	idleTimeout = 3 * time.Second
	// The other two apply only to a move that holds up other commands.
	busyTimeout      = 5 * time.Second
	knownHungTimeout = 500 * time.Millisecond

	checkPollInterval = 250 * time.Millisecond
)

// partnerError is the reason why a move's destination cannot take it.
type partnerError struct{ error }

// hasPartner reports whether the command is a move to another engine.
func (c *Command) hasPartner() bool {
	return c.Kind == registry.CommandMove && c.Source.Instance != c.Dest.Instance
}

// awaitPartner checks the destination of a move. It returns a partnerError if the destination does not respond, and
// ErrBusy if it may only be executing a command.
func (op *operation) awaitPartner(ctx context.Context) error {
	e, dest := op.executor, op.tasks[0].partner
	check := e.checks.join(ctx, e, op.tasks)
	defer e.checks.leave(check)
	poll := time.NewTicker(checkPollInterval)
	defer poll.Stop()
	for turn, idleSince := op.place.first, check.began; ; {
		select {
		case <-check.done:
			return check.result()
		case <-turn:
			turn = nil
		case <-poll.C:
		case <-ctx.Done():
		}
		waited := time.Since(check.began)
		if waited < knownHungTimeout && ctx.Err() == nil {
			continue
		}
		isKnownHung, holdsUpOthers := check.isKnownHung(), e.queues.holdsUpOthers(op.place)
		if !isKnownHung && e.queues.isBusy(dest.WorkerRef) {
			idleSince = time.Now()
		}
		switch idle := time.Since(idleSince); {
		case idle > idleTimeout, isKnownHung && holdsUpOthers, ctx.Err() != nil && idle >= timeouts.MinWait:
			return partnerError{fmt.Errorf("instance %q at %s has not responded to a health check for %s",
				dest.Instance, dest.Address(), waited.Round(100*time.Millisecond))}
		case waited >= busyTimeout && holdsUpOthers, ctx.Err() != nil:
			return errBusy(dest.Instance, waited.Round(time.Millisecond))
		}
	}
}

// partnerChecks holds the running checks. The moves that wait for one destination share a check, so a hung engine has
// one request per worker. The zero value is ready for concurrent use.
type partnerChecks struct {
	mu      sync.Mutex
	running map[process]*partnerCheck // by the destination's first worker
}

type partnerCheck struct {
	of    process
	began time.Time
	// isKnownHung reports whether status already names the engine.
	isKnownHung func() bool
	// result waits for the check. If the check panics, so does result.
	result  func() error
	done    chan struct{}
	cancel  context.CancelFunc
	waiting int // guarded by partnerChecks.mu
}

// join returns the running check of the tasks' destination, or starts one. It runs until all callers have left.
func (s *partnerChecks) join(ctx context.Context, e *Executor, tasks []task) *partnerCheck {
	s.mu.Lock()
	defer s.mu.Unlock()
	dest := tasks[0].partner
	if check := s.running[processOf(dest)]; check != nil && !isClosed(check.done) {
		check.waiting++
		return check
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	check := &partnerCheck{
		of: processOf(dest), began: time.Now(), done: make(chan struct{}), cancel: cancel, waiting: 1,
		isKnownHung: sync.OnceValue(func() bool {
			return timeouts.FindEngines(e.opts.Registry(), e.opts.Now()).IsHung(dest.Instance, dest.Registered)
		}),
		result: sync.OnceValue(func() error { return e.checkPartners(ctx, tasks) }),
	}
	if s.running == nil {
		s.running = map[process]*partnerCheck{}
	}
	s.running[check.of] = check
	go func() {
		defer close(check.done)
		defer func() { _ = recover() }() // The waiting moves get the panic.
		_ = check.result()
	}()
	return check
}

// leave ends a check, and waits for it, if no other move needs it.
func (s *partnerChecks) leave(check *partnerCheck) {
	s.mu.Lock()
	check.waiting--
	isLast := check.waiting == 0
	if isLast && s.running[check.of] == check {
		delete(s.running, check.of)
	}
	s.mu.Unlock()
	if isLast {
		check.cancel()
		<-check.done
	}
}

// checkPartners checks every worker of a destination. The probe of the P2P port alone would not do, because libzmq
// completes the handshake even if the engine hangs. The health check bypasses the worker's queue, where two moves in
// opposite directions would wait for each other.
func (e *Executor) checkPartners(ctx context.Context, tasks []task) error {
	faults := mapConcurrently(tasks, func(t task) string {
		p := t.partner
		probing, cancel := context.WithTimeout(ctx, idleTimeout)
		defer cancel()
		if err := e.opts.PeerAnswers(probing, *p.PeerInitURL, p.Address()); err != nil {
			return fmt.Sprintf("worker %q/%d is unreachable on its P2P port %s: %v",
				p.Instance, p.Worker, *p.PeerInitURL, err)
		}
		// Any response will do. A move does not need the command port, so a firewall may reject the connection.
		_, err := e.askForHealth(ctx, p, "Check")
		if err != nil && (!errors.Is(err, errUnreachable) || errors.Is(err, context.DeadlineExceeded)) {
			return fmt.Sprintf("worker %q/%d at %s did not respond to a health check: %v",
				p.Instance, p.Worker, p.Address(), err)
		}
		return ""
	})
	if faults = slices.DeleteFunc(faults, func(fault string) bool { return fault == "" }); len(faults) > 0 {
		return partnerError{errors.New(strings.Join(faults, "; "))}
	}
	return nil
}

// partnersOf returns the processes of a move's destination.
func partnersOf(tasks []task) []process {
	partners := make([]process, len(tasks))
	for i, t := range tasks {
		partners[i] = processOf(t.partner)
	}
	return partners
}
