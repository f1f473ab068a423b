package httpapi

import (
	"errors"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// The error codes of commands. The codes that all servers share are in rest/codes.go.

var (
	codeUnknown = rest.Define("unknown_instance",
		rest.ErrorClass{Status: 404, Advice: "GET /instances lists the registered instances"})
	codeUnknownWorker  = rest.Define("unknown_worker", rest.ErrorClass{Status: 404})
	codeUnknownAddress = rest.Define("unknown_address",
		rest.ErrorClass{Status: 404, Advice: "GET /controller/workers lists the registered worker addresses"})
	codeWorkerError = rest.Define("worker_error", rest.ErrorClass{Status: 502})
	codeUnreachable = rest.Define("unreachable", rest.ErrorClass{Status: 504})

	// The names of executor.Cause and of executor.PlanError's codes.
	_ = rest.Define("ranks", rest.ErrorClass{Status: 409})
	_ = rest.Define("no_p2p", rest.ErrorClass{Status: 409})
	_ = rest.Define("address_shared", rest.ErrorClass{Status: 409})
	_ = rest.Define("no_ipv4_address", rest.ErrorClass{Status: 409})
	_ = rest.Define("wrong_p2p_address", rest.ErrorClass{Status: 409})
	_ = rest.Define("same_place", rest.ErrorClass{Status: 409})
	_ = rest.Define("compressed", rest.ErrorClass{Status: 409})
	_ = rest.Define("plugin_required", rest.ErrorClass{Status: 409})
	_ = rest.Define("engine_serving", rest.ErrorClass{Status: 409})
	_ = rest.Define("fenced", rest.ErrorClass{Status: 409})
	_ = rest.Define("no_room", rest.ErrorClass{Status: 409})
	_ = rest.Define("no_location", rest.ErrorClass{Status: 404})
	_ = rest.Define("unregistered", rest.ErrorClass{Status: 409})
	_ = rest.Define("unverified", rest.ErrorClass{Status: 409})
	_ = rest.Define("bad_answer", rest.ErrorClass{Status: 502})
	_ = rest.Define("no_effect", rest.ErrorClass{Status: 502})
	_ = rest.Define("not_arrived", rest.ErrorClass{Status: 502})
	_ = rest.Define("disagree",
		rest.ErrorClass{Status: 502, Advice: "all workers executed the command; see workers for their results"})
	_ = rest.Define("partial", rest.ErrorClass{Status: 502, Advice: "see workers for the result of each worker"})
)

// problemOf converts any error to a problem.
func problemOf(err error) *rest.Problem {
	var plan *executor.PlanError
	var failed *executor.CommandError
	p := &rest.Problem{Detail: err.Error()}
	switch {
	case errors.As(err, new(*executor.UnknownInstanceError)):
		p.Code = codeUnknown
	case errors.As(err, &plan):
		p.Code, p.Detail = rest.Code(plan.Code), plan.Detail
	case errors.As(err, new(*lifecycle.ConflictError)):
		p.Code = rest.CodeConflict
	case errors.As(err, &failed):
		p.Code = rest.Code(failed.Cause) // causes and codes have the same names
		if _, known := rest.Kinds[p.Code]; !known {
			p.Code = codeWorkerError
		}
		p.Detail = replica.DetailOf(failed.Event)
		p.More = replica.FailedEvent(failed.Event)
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
