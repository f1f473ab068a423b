package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
	"github.com/kvctrl/kvctrl/registry"
)

// connect begins to connect to the source's workers, which overlaps with the first commit. The caller must call
// disconnect.
func (op *operation) connect() {
	e := op.executor
	op.connections = make(map[process]*connection, len(op.tasks))
	for _, t := range op.tasks {
		if e.opts.Dialer == nil {
			op.connections[t.worker] = e.zmq.prepare(t.worker, op.command.Deadline)
		} else {
			op.connections[t.worker] = e.zmq.connectionTo(t.worker.addr)
		}
	}
}

// disconnect releases the command's connections. It is idempotent.
func (op *operation) disconnect() {
	for w, conn := range op.connections {
		conn.release(w)
	}
	op.connections = nil
}

// sendAll sends each task to its worker, and returns the results in the same order.
func (op *operation) sendAll(ctx context.Context, tasks []task) []workerResult {
	return parallel.Map(tasks, func(t task) workerResult { return op.send(ctx, t) })
}

// send sends a task to its worker and waits for the response. ctx ends when leadership is lost.
func (op *operation) send(ctx context.Context, t task) workerResult {
	if !op.hasBegun {
		panic("bug: a command is sent before it is recorded as running")
	}
	e := op.executor
	began := e.opts.Now()
	request := payloadOf(t.msg, cmp.Or(t.prompt, op.prompt), fenceOf(t.source, e.term.Load()))
	reply, err := op.ask(ctx, t.worker, request)
	e.stats.responseTimes.Observe(e.opts.Now().Sub(began).Seconds())
	a := workerResult{WorkerRef: t.worker.WorkerRef, stores: t.source.Stores}
	if err == nil {
		a.parseReply(t.msg, reply)
		if a.cause != "" {
			op.connections[t.worker].close()
		}
		if a.NumTokens == 0 && !a.stores { // Its first chunks may have been committed since the plan was made.
			w, _ := op.registry().Worker(t.worker.WorkerRef)
			a.stores = w.Stores
		}
		return a
	}
	a.cause = CauseTimeout
	switch {
	case errors.Is(err, errUnreachable):
		a.cause = CauseUnreachable
		a.Error = fmt.Sprintf("could not be reached at %s, so nothing was sent: %v", t.worker.addr, err)
		return a
	case errors.Is(err, errRestarted):
		a.Error = "registered again before it responded; it may have executed the command"
		return a
	case errors.Is(err, context.DeadlineExceeded):
		a.Error = fmt.Sprintf("did not respond within %s", op.command.Deadline)
	case errors.Is(err, context.Canceled):
		a.Error = "had not responded when this replica lost leadership"
	default:
		a.Error = fmt.Sprintf("did not respond: %v", err)
	}
	a.Error += "; it may still execute the command"
	return a
}

// ask sends a request within the command's deadline, and records what that shows about the worker.
func (op *operation) ask(ctx context.Context, w process, request payload) (reply []byte, err error) {
	ctx, cancel := context.WithDeadline(ctx, op.deadline)
	defer cancel()
	e := op.executor
	hasResponded := false
	e.probes.beginRequest(w)
	defer func() {
		e.probes.endRequest(w, hasResponded)
		if !hasResponded && !errors.Is(err, errUnreachable) {
			e.unanswered.add(op.registry(), w.WorkerRef)
		}
	}()
	reply, err = e.ask(ctx, w, op.connections[w], request)
	hasResponded = err == nil
	return reply, err
}

// workerResult is the outcome of a command on one worker. Its Error is the reason why the worker did not execute the
// command.
type workerResult struct {
	registry.WorkerOutcome
	stores bool  // the worker has held chunks since it registered
	cause  Cause // "" if the worker executed the command

	pin lmcache.PinWorkerRetMsg // the response to a pin

	// See lmcache.CompressWorkerRetMsg, which is also the response to a move.
	endedPin     bool
	pinnedTokens int64
}

// finishOf combines the workers' results into the entry that finishes the operation.
func finishOf(c *Command, answers []workerResult) (f registry.EventFinish) {
	var worst Cause
	var faults []string
	var counts []int64
	for _, a := range answers {
		a.State = stateOf(a.cause)
		f.Workers = append(f.Workers, a.WorkerOutcome)
		switch {
		case a.cause != "":
			faults = append(faults, fmt.Sprintf("worker %q/%d %s", a.Instance, a.Worker, a.Error))
			if slices.Index(severity, a.cause) > slices.Index(severity, worst) {
				worst = a.cause
			}
		// A worker that never stores chunks has nothing to do. With an MLA model, rank 0 stores for all ranks
		// (LMCache's save_only_first_rank), and the other ranks report 0.
		case a.NumTokens != 0 || a.stores:
			f.NumTokens = a.NumTokens
			counts = append(counts, a.NumTokens)
		}
	}
	cause := worst
	detail := strings.Join(faults, "; ")
	f.State = stateOf(worst)
	switch did := len(answers) - len(faults); {
	case len(faults) == 0 && len(slices.Compact(counts)) <= 1:
		return f
	case len(faults) == 0:
		f.State = registry.EventPartial
		cause = CauseDisagree
		detail = fmt.Sprintf("the workers of instance %q disagree: %s", c.Source.Instance, reports(answers))
	case did > 0:
		f.State = registry.EventPartial
		cause = CausePartial
		detail = fmt.Sprintf("%d of %d workers succeeded; %s", did, len(answers), detail)
	}
	f.NumTokens = 0
	f.Cause = string(cause)
	f.Detail = fmt.Sprintf("%s: %s", c.Kind, detail)
	return f
}

// severity orders the causes, with the most severe last. A timeout outranks definite failures, because the worker may
// still execute the command.
var severity = []Cause{CauseWorkerError, CauseBadResponse, CauseFenced, CauseUnreachable, CauseTimeout}

func stateOf(c Cause) registry.EventState {
	switch c {
	case "":
		return registry.EventDone
	case CauseTimeout:
		return registry.EventTimedOut
	}
	return registry.EventFailed
}

func reports(answers []workerResult) string {
	parts := make([]string, len(answers))
	for i, a := range answers {
		parts[i] = fmt.Sprintf("worker %d reports %d tokens", a.Worker, a.NumTokens)
	}
	return strings.Join(parts, ", ")
}

// parseReply interprets a worker's reply to msg. Only the reply type that belongs to the command is accepted, whereas
// LMCache accepts any reply with a num_tokens.
func (a *workerResult) parseReply(msg lmcache.Message, reply []byte) {
	m, err := lmcache.Decode(reply)
	if err != nil {
		a.cause = CauseBadResponse
		a.Error = fmt.Sprintf("sent a response that cannot be decoded: %v", err)
		return
	}
	switch m := m.(type) {
	case *lmcache.ErrorMsg:
		if strings.TrimSpace(m.Error) == "" { // as of a failed assertion in an engine
			m.Error = "(empty error message)"
		}
		a.cause = causeOfError(m.Error)
		a.Error = "returned an error: " + m.Error
		return
	case *lmcache.ClearWorkerRetMsg:
		a.NumTokens = m.NumTokens
	case *lmcache.PinWorkerRetMsg:
		a.NumTokens = m.NumTokens
		a.pin = *m
	case *lmcache.CompressWorkerRetMsg:
		a.setRemoval(*m)
	case *lmcache.DecompressWorkerRetMsg:
		a.NumTokens = m.NumTokens
	case *lmcache.MoveWorkerRetMsg:
		a.setRemoval(lmcache.CompressWorkerRetMsg(*m))
	}
	want := strings.TrimSuffix(msg.Type(), "Msg") + "RetMsg"
	switch {
	case m.Type() != want:
		a.NumTokens = 0
		a.cause = CauseBadResponse
		a.Error = fmt.Sprintf("responded with %s, want %s", m.Type(), want)
	case a.NumTokens < 0:
		a.cause = CauseBadResponse
		a.Error = fmt.Sprintf("responded with a token count of %d", a.NumTokens)
		a.NumTokens = 0
	}
}

func (a *workerResult) setRemoval(m lmcache.CompressWorkerRetMsg) {
	a.NumTokens = m.NumTokens
	a.endedPin = m.EndedPin
	a.pinnedTokens = max(min(m.PinnedTokens, m.NumTokens), 0)
}

func causeOfError(workerError string) Cause {
	if isFenced(workerError) {
		return CauseFenced
	}
	return CauseWorkerError
}
