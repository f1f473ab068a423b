package api

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// propose has an entry applied, by whichever replica leads, and returns its result as decode reads it. It tries for as
// long as wait: a second time changes nothing. what is the change, for messages.
//
// The answer's index is one at which the change is done. This replica has applied it, too,
// unless it is far behind: who asks the same replica next sees it.
func propose[T any](s *Server, w http.ResponseWriter, r *http.Request, wait time.Duration, what string, entry []byte,
	decode func(result any) (T, error)) (result T, err error) {
	ctx, cancel := context.WithTimeout(r.Context(), wait)
	defer cancel()
	if s.opts.State.Registry().Level() >= registry.Level3 {
		entry = coordinator.Guard(rand.Uint64(), entry)
	}
	applied, err := cluster.Commit(ctx, func(ctx context.Context) (cluster.Applied, error) {
		return s.opts.Node.Submit(ctx, entry)
	})
	switch {
	case err == nil:
		s.see(ctx, w, applied.Index)
		return decode(applied.Result)
	case r.Context().Err() != nil:
		return result, r.Context().Err()
	case ctx.Err() == nil:
		return result, err
	}
	s.SetPlace(w.Header())
	return result, late(what, wait, err)
}

// change has an entry applied. Its outcome may remain unknown, which is not 503: that would
// mean that nothing was done. then says what to do about it.
func change[T any](s *Server, w http.ResponseWriter, r *http.Request, what, then string, entry []byte,
	decode func(result any) (T, error)) (T, error) {
	result, err := propose(s, w, r, replica.DefaultHold, what, entry, decode)
	var p *rest.Problem
	if errors.As(err, &p) && p.Code == rest.CodeUnknownOutcome {
		err = &rest.Problem{Code: rest.CodeTimeout, Plain: true, Detail: strings.TrimSuffix(p.Detail, sendAgain) + then}
	}
	return result, err
}

// What to do after an unknown outcome. An entry does nothing twice, but another request has an entry of its own.
const (
	sendAgain = "send it again, a second time changes nothing"
	lookFirst = "pins are counted, so look at GET /cache/pins before you send it again"
)

// done is the decode of changes whose result says nothing.
func done(any) (struct{}, error) { return struct{}{}, nil }

// see waits until this replica has applied an entry, and sets the headers to an index that
// includes it.
func (s *Server) see(ctx context.Context, w http.ResponseWriter, index uint64) {
	_, _ = s.opts.Node.Read(ctx, cluster.Read{MinIndex: index})
	s.SetPlace(w.Header())
	if s.opts.State.Applied() < index {
		w.Header().Set(rest.HeaderIndex, strconv.FormatUint(index, 10))
	}
}

// late returns the answer if a change was not done in time.
func late(what string, wait time.Duration, last error) error {
	switch {
	case errors.Is(last, cluster.ErrUnknownOutcome):
		return &rest.Problem{Code: rest.CodeUnknownOutcome, Plain: true,
			Detail: fmt.Sprintf("%s may have been done within %s (%v): %s", what, wait, last, sendAgain)}
	case errors.Is(last, cluster.ErrLevel):
		return rest.Problemf(rest.CodeNotReady, "%s was not done: some replicas are of a version that does not know "+
			"MP servers, their tags, or leases (%v)", what, last)
	case errors.Is(last, context.DeadlineExceeded):
		last = cluster.ErrNoLeader
	}
	return rest.Problemf(rest.CodeNoLeader, "%s was not done within %s: %v", what, wait, last)
}

var (
	codeServer        = rest.Define("server_failed", rest.KindOf{Status: http.StatusBadGateway})
	codeUnknownServer = rest.Define("unknown_server", rest.KindOf{Status: http.StatusNotFound,
		Advice: "GET /instances lists those that are registered"})
)

// badRequest refuses a request in LMCache's words.
func badRequest(detail string) error {
	return &rest.Problem{Code: rest.CodeBadBody, Detail: detail, Plain: true}
}

// valueError refuses a body as LMCache's models do where its fields have the right types.
func valueError(why string, input []byte, loc ...any) error {
	return rest.Faults{{Type: "value_error", Loc: loc, Msg: "Value error, " + why, Input: input}}
}

// problemOf converts any error to a problem.
func problemOf(err error) *rest.Problem {
	p := &rest.Problem{Code: codeServer, Detail: err.Error()}
	var failed *lifecycle.CommandError
	switch {
	case errors.As(err, new(*servers.UnknownServerError)):
		p.Code, p.Plain = rest.CodeNotFound, true
	case errors.As(err, new(*servers.DrainingError)):
		p.Code = codeDraining
	case errors.As(err, new(*lifecycle.ConflictError)):
		p.Code = rest.CodeConflict
	case errors.As(err, &failed):
		p.More = replica.FailedEvent(failed.Event)
		switch failed.Event.Cause {
		case string(registry.EventInterrupted):
			p.Code = rest.CodeInterrupted
		case lifecycle.CauseUnsent:
			p.Code = rest.CodeUnsent
		}
	case errors.As(err, new(*servers.Error)):
	case errors.Is(err, lifecycle.ErrBusy):
		p.Code = rest.CodeBusy
	case errors.Is(err, lifecycle.ErrOutcomeUnknown):
		p.Code = rest.CodeUnknownOutcome
	case errors.Is(err, lifecycle.ErrNotLeading):
		p.Code = rest.CodeNoLeader
	default:
		return rest.ProblemOf(err)
	}
	return p
}
