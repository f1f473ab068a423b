package replica

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/fault"
)

// This file connects the commands of a replica's own clients to admission.Windows.

// enterWindow adds a command's ticket to reserved, or refuses the command because it would probably expire.
func (s *Server) enterWindow(rt Route, command admission.Command, timeout time.Duration, reserved *reservations) error {
	if rt.QueueTimeout == 0 {
		return nil
	}
	timeout = cmp.Or(timeout, rt.QueueTimeout)
	ticket, hasRoom := s.windows.Enter(command, timeout)
	if !hasRoom {
		return notAdmitted(fmt.Errorf("too many commands are waiting for %s, so this one would not start within %s",
			command.Member, timeout))
	}
	reserved.ticket = ticket
	return nil
}

// ticketOf returns a request's ticket, or nil.
func ticketOf(r *http.Request) *admission.Ticket {
	if reserved, ok := r.Context().Value(reservationsKey{}).(*reservations); ok {
		return reserved.ticket
	}
	return nil
}

// leaveWindow returns the ticket of a request that has been executed, or detaches it if the command may still be open,
// as with wait=false or after the client has disconnected.
func (s *Server) leaveWindow(r *http.Request, m *Mutation, response *bufferedResponse, err error) {
	ticket := ticketOf(r)
	if ticket == nil {
		return
	}
	id, deadline := m.operationID, m.deadline
	switch {
	case m.replayed:
		ticket.Return(admission.Inconclusive)
	case err == nil && response.status == http.StatusOK:
		ticket.Return(admission.Completed)
	case err == nil && response.status == http.StatusAccepted, r.Context().Err() != nil:
		detached := time.Now()
		ticket.Detach(func() admission.Outcome {
			outcome, isRecorded := s.recordedOutcome(id)
			isLost := !isRecorded && time.Since(detached) > maxLagToRefuse
			if outcome == admission.Open && (isLost || time.Now().After(deadline)) {
				return admission.Inconclusive
			}
			return outcome
		})
	default:
		outcome, _ := s.recordedOutcome(id)
		if outcome == admission.Open {
			outcome = outcomeOfError(response, err)
		}
		ticket.Return(outcome)
	}
}

// recordedOutcome returns the outcome of a command according to this replica's state.
func (s *Server) recordedOutcome(id string) (_ admission.Outcome, isRecorded bool) {
	operation, isRecorded := s.opts.State.Registry().Event(id)
	switch {
	case !isRecorded || !operation.State.Final():
		return admission.Open, isRecorded
	case operation.Cause == fault.Unsent:
		return admission.Unsent, true
	case fault.HasResponded(&operation):
		return admission.Completed, true
	}
	return admission.Inconclusive, true
}

// outcomeOfError returns the outcome of a command without a record, from the leader's response or a local error.
func outcomeOfError(response *bufferedResponse, err error) admission.Outcome {
	problem, _ := errors.AsType[*rest.Problem](err)
	if response != nil {
		problem = parseProblem(response.body)
	}
	if problem != nil && problem.Code == rest.CodeBusy {
		return admission.Busy
	}
	return admission.Inconclusive
}
