package executor

import (
	"context"
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
	"github.com/kvctrl/kvctrl/registry"
)

// Codes of a health check that got no health answer. The first three are LMCache's.
const (
	CodeErrorResponse = -1001 // the worker sent ErrorMsg
	CodeOtherResponse = -1002 // the worker sent another message
	CodeBadResponse   = -1003 // the answer could not be decoded
	CodeNotAnswering  = -1004 // ours: no answer within the deadline
	CodeNotReached    = -1005 // ours: no connection, or the address is another worker's or from a backup
	CodeNotSent       = -1006 // ours: busy with an earlier command for the whole deadline
	maxHealthDeadline = 10 * time.Second
)

// isResponse reports whether a health check's code comes from a response of the worker.
func isResponse(code int64) bool {
	return code != CodeNotAnswering && code != CodeNotReached && code != CodeNotSent
}

// WorkerHealth is the result of a worker's own check: 0 for healthy, -1 for unhealthy, or
// one of the codes above.
type WorkerHealth struct {
	registry.WorkerRef
	Code int64
}

// Health asks every worker of an instance to check itself. For an unknown instance it
// returns no workers. A worker that does not answer gets its own code, so one hung rank
// does not hide the others. Health changes nothing and does not need the leader.
func (e *Executor) Health(ctx context.Context, instance string, deadline time.Duration) ([]WorkerHealth, error) {
	ws, err := ranks(e.opts.Registry(), instance)
	if err != nil { // it is unknown
		return nil, nil
	}
	if err := checkAddresses(e.opts.Registry(), ws, nil); err != nil {
		return nil, err
	}
	if deadline <= 0 || deadline > maxHealthDeadline {
		deadline = min(e.opts.Deadline, maxHealthDeadline)
	}
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	check := func(w registry.WorkerInfo) WorkerHealth {
		code, _ := e.healthOf(ctx, w, "Health")
		return WorkerHealth{w.WorkerRef, code}
	}
	return parallel.Map(ws, check), nil
}

// healthOf checks one worker, with a request whose ID starts with idPrefix. message is the worker's text for
// CodeErrorResponse.
func (e *Executor) healthOf(ctx context.Context, w registry.WorkerInfo, idPrefix string) (code int64, message string) {
	if w.Unverified {
		return CodeNotReached, ""
	}
	place := e.queues.Join(queued{}, queueName{WorkerRef: w.WorkerRef})
	defer e.queues.Leave(place)
	if !isClosed(place.Turn()) {
		select {
		case <-place.Turn():
		case <-ctx.Done():
			return CodeNotSent, ""
		}
		if now, ok := e.opts.Registry().Worker(w.WorkerRef); ok && !now.Unverified { // It may have restarted.
			w = now
		}
	}
	reply, err := e.askForHealth(ctx, w, idPrefix, fenceOf(w, noTerm))
	switch {
	case errors.Is(err, errUnreachable):
		return CodeNotReached, ""
	case err != nil:
		return CodeNotAnswering, ""
	}
	m, err := lmcache.Decode(reply)
	if err != nil {
		return CodeBadResponse, ""
	}
	switch m := m.(type) {
	case *lmcache.HealthWorkerRetMsg:
		return m.ErrorCode, ""
	case *lmcache.ErrorMsg:
		if isFenced(m.Error) {
			return CodeNotReached, ""
		}
		return CodeErrorResponse, m.Error
	}
	return CodeOtherResponse, ""
}

func (e *Executor) askForHealth(ctx context.Context, w registry.WorkerInfo, idPrefix string,
	fence lmcache.Fence) ([]byte, error) {
	msg := &lmcache.HealthWorkerMsg{WorkerEventID: idPrefix + newWorkerEventID(w.Worker)}
	conn := e.zmq.connectionTo(w.Address())
	defer conn.close()
	return e.ask(ctx, processOf(w), conn, payloadOf(msg, nil, fence))
}
