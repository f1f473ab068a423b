package api

import (
	"errors"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// Error codes that several features use.
var (
	// codeServerFailed means that an MP server was unreachable or rejected a request from kvctrl.
	codeServerFailed = rest.Define("server_failed", rest.ErrorClass{Status: http.StatusBadGateway})
	// codeUnknownServer means that the request names an MP server that the directory does not have.
	codeUnknownServer = rest.Define("unknown_server", rest.ErrorClass{Status: http.StatusNotFound,
		Advice: "GET /instances lists the registered MP servers"})
)

// badRequest returns a 400 error. detail is sent unchanged, so that it can reproduce LMCache's message.
func badRequest(detail string) error {
	return &rest.Problem{Code: rest.CodeBadBody, Detail: detail, Plain: true}
}

// valueError returns the 422 error that LMCache's Pydantic models raise for a field with the right type and an invalid
// value. input is the field's raw JSON, and loc is its path, such as "body", "renew".
func valueError(reason string, input []byte, loc ...any) error {
	return rest.Faults{{Type: "value_error", Loc: loc, Msg: "Value error, " + reason, Input: input}}
}

// errorResponse converts a handler's error to the response for the client. It classifies the errors of operations on
// MP servers, and leaves all other errors to package rest.
func errorResponse(err error) *rest.Problem {
	problem := &rest.Problem{Code: codeServerFailed, Detail: err.Error()}
	var failed *lifecycle.CommandError
	switch {
	case errors.As(err, new(*servers.UnknownServerError)):
		problem.Code = rest.CodeNotFound
		problem.Plain = true
	case errors.As(err, new(*servers.DrainingError)):
		problem.Code = codeDraining
	case errors.As(err, new(*lifecycle.ConflictError)):
		problem.Code = rest.CodeConflict
	case errors.As(err, &failed):
		problem.More = replica.FailedEvent(failed.Event)
		switch failed.Event.Cause {
		case string(registry.EventInterrupted):
			problem.Code = rest.CodeInterrupted
			problem.Detail = replica.DetailOf(failed.Event)
		case lifecycle.CauseUnsent:
			problem.Code = rest.CodeUnsent
		}
	case errors.As(err, new(*client.Error)): // The code stays codeServerFailed.
	case errors.Is(err, lifecycle.ErrBusy):
		problem.Code = rest.CodeBusy
	case errors.Is(err, lifecycle.ErrOutcomeUnknown):
		problem.Code = rest.CodeUnknownOutcome
	case errors.Is(err, lifecycle.ErrNotLeading):
		problem.Code = rest.CodeNoLeader
	default:
		return rest.ProblemOf(err)
	}
	return problem
}
