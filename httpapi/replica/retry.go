package replica

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Bounds of the backoff between checks for a leader.
const (
	minLeaderPoll = 5 * time.Millisecond
	maxLeaderPoll = 50 * time.Millisecond
)

// mutationCall is the state of one client's mutation across all of its attempts.
type mutationCall struct {
	server     *Server
	request    *http.Request
	route      Route
	mutation   *Mutation
	body       []byte // the request body, for forwarding
	bodyCopied bool   // true once body no longer refers to a pooled buffer
	// leaderDeadline is when the wait for a leader ends.
	leaderDeadline time.Time
	// unknownOutcome is the error of the last attempt that may have taken effect, or nil if no attempt can have.
	unknownOutcome error
}

// executeOnLeader executes a mutation on the leader, and returns the result for the client.
func (s *Server) executeOnLeader(r *http.Request, rt Route, m *Mutation, body []byte) (*bufferedResponse, error) {
	response, err := (&mutationCall{server: s, request: r, route: rt, mutation: m, body: body}).submit()
	if errors.Is(err, errFollow) {
		return s.follow(r, m)
	}
	return response, err
}

// submit makes attempts until the leader has finished the mutation, or has let go of it with errFollow. An attempt is
// retried with backoff if it certainly had no effect, or if its outcome is unknown and the mutation is idempotent.
// Retries end when the request is canceled, at the mutation's deadline, or after its leaderWait without a leader.
func (call *mutationCall) submit() (*bufferedResponse, error) {
	r := call.request
	m := call.mutation
	call.leaderDeadline = time.Now().Add(m.leaderWait)
	for range backoff.Attempts(r.Context(), minLeaderPoll, maxLeaderPoll) {
		response, verdict, err := call.attempt(r.Context())
		if verdict == rest.Final {
			return response, err
		}
		now := time.Now()
		if verdict == rest.MaybeDone {
			call.unknownOutcome = err
			m.retried = !m.replayed
			// A leader was lost, so the wait for a leader starts again, unless the attempt has already used it up.
			call.leaderDeadline = now.Add(m.leaderWait)
			if errors.Is(err, errLeaderless) {
				call.leaderDeadline = now
			}
		}
		mayHaveExecuted := call.unknownOutcome != nil
		leaderWaitOver := !now.Before(call.leaderDeadline)
		cannotRetry := !m.Repeats || leaderWaitOver
		switch {
		case r.Context().Err() != nil: // The loop ends.
		case mayHaveExecuted && !now.Before(m.deadline):
			return call.resolveUnknownOutcome(rest.CodeTimeout,
				fmt.Sprintf("has an unknown outcome after %s (%v)", m.Longest, call.unknownOutcome))
		case mayHaveExecuted && cannotRetry:
			return call.resolveUnknownOutcome(rest.CodeUnknownOutcome,
				fmt.Sprintf("may have completed, but the response was lost (%v)", call.unknownOutcome))
		case leaderWaitOver && errors.Is(err, cluster.ErrStopped):
			return nil, err
		case leaderWaitOver:
			return nil, rest.Problemf(rest.CodeNoLeader, "%s was not started: it reached no leader within %s (%v)",
				m.What, m.leaderWait, err)
		}
	}
	return call.handleCancellation(r.Context().Err())
}

// attempt executes the mutation once, locally if this replica is the leader and otherwise by forwarding. If the
// verdict is rest.Final, the response or the error is the result for the client.
func (call *mutationCall) attempt(ctx context.Context) (*bufferedResponse, rest.Verdict, error) {
	s := call.server
	if s.opts.Node.IsLeader() {
		began := time.Now()
		response, err := s.executeLocally(ctx, call.mutation)
		call.extendLeaderWait(began) // A leader holds commands during a transfer.
		if err == nil || errors.Is(err, errFollow) {
			return response, rest.Final, err
		}
		if response := call.earlierSuccess(s.Explain(err).Code); response != nil {
			return response, rest.Final, nil
		}
		return nil, call.classify(err), err
	}
	return call.forward(ctx)
}

// extendLeaderWait keeps the time since began, during which there was a leader, from counting as a wait for one.
func (call *mutationCall) extendLeaderWait(began time.Time) {
	call.leaderDeadline = call.leaderDeadline.Add(time.Since(began))
}

// classify returns whether a failed attempt may have taken effect. A busy error is retried if an earlier attempt
// has an unknown outcome, because the client would take the error to mean that nothing was done.
func (call *mutationCall) classify(err error) rest.Verdict {
	if err == nil {
		return rest.Final
	}
	code := call.server.Explain(err).Code
	if code == rest.CodeBusy && call.unknownOutcome != nil {
		return rest.NotDone
	}
	return rest.Kinds[code].Verdict
}

// earlierSuccess returns the success response if a retry's error code proves that an earlier attempt succeeded (see
// Mutation.DoneIf), and otherwise nil.
func (call *mutationCall) earlierSuccess(code rest.Code) *bufferedResponse {
	if call.unknownOutcome == nil || call.mutation.DoneIf == "" || code != call.mutation.DoneIf {
		return nil
	}
	response, _ := jsonResponse(http.StatusOK, call.mutation.Done)
	return response
}

// resolveUnknownOutcome returns the mutation's result if this replica's state has recorded it by now. Otherwise the
// result is an error with the given code, whose message is the mutation's description followed by detail.
func (call *mutationCall) resolveUnknownOutcome(code rest.Code, detail string) (*bufferedResponse, error) {
	m := call.mutation
	if m.Recorded != nil {
		if status, body, known, err := m.Recorded(); known {
			if err != nil {
				return nil, err
			}
			return jsonResponse(status, body)
		}
	}
	return nil, m.unknownOutcomeError(code, false, m.What+" "+detail)
}

// handleCancellation returns the result of a request that was canceled with err, because the client disconnected or
// this replica is stopping.
func (call *mutationCall) handleCancellation(err error) (*bufferedResponse, error) {
	if call.server.Life.Err() != nil && call.unknownOutcome != nil {
		return call.resolveUnknownOutcome(rest.CodeUnknownOutcome, "may have completed, but this replica is stopping")
	}
	return nil, err
}
