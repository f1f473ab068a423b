package rest

import (
	"context"
	"errors"

	"github.com/kvctrl/kvctrl/cluster"
)

// Code is the machine-readable reason why a request failed. Define registers each code with its ErrorClass.
type Code string

// Verdict states whether a failed request may have taken effect, and therefore whether a retry is safe.
type Verdict uint8

const (
	// Final means that the error is the request's result and is returned to the client without a retry.
	Final Verdict = iota
	// NotDone means that the request certainly had no effect, so a retry is always safe.
	NotDone
	// MaybeDone means that the request may have taken effect, so a retry is safe only if the request is idempotent.
	MaybeDone
)

// ErrorClass defines the retry semantics and the HTTP response of an error Code.
type ErrorClass struct {
	Verdict
	Status int    // HTTP status
	Retry  int    // Retry-After header in seconds, or 0 for none; every 503 has one
	Advice string // remedy that is appended to Problem.Detail
}

// Kinds maps every defined Code to its ErrorClass. The map must not change after package initialization.
var Kinds = map[Code]ErrorClass{}

// Define registers an error code with its class, and returns the code. Call Define only during package initialization.
func Define(c Code, class ErrorClass) Code {
	Kinds[c] = class
	return c
}

// The error codes that all servers share. Each plane defines further codes next to its endpoints.
var (
	CodeBadBody          = Define("bad_body", ErrorClass{Status: 400})
	codeTooLarge         = Define("too_large", ErrorClass{Status: 413})
	CodeNotFound         = Define("not_found", ErrorClass{Status: 404})
	codeMethodNotAllowed = Define("method_not_allowed", ErrorClass{Status: 405})
	CodeConflict         = Define("conflict", ErrorClass{Status: 409})
	CodeTimeout          = Define("timeout",
		ErrorClass{Status: 504, Advice: "GET /events/{event_id} shows the current status"})
	CodeStarting = Define("starting",
		ErrorClass{Verdict: NotDone, Status: 503, Retry: 1, Advice: "try again, or use another replica"})
	CodeNoLeader       = Define("no_leader", ErrorClass{Verdict: NotDone, Status: 503, Retry: 1, Advice: "try again"})
	CodeNotLeader      = Define("not_leader", ErrorClass{Verdict: NotDone, Status: 503, Retry: 1, Advice: "try again"})
	CodeUnknownOutcome = Define("unknown_outcome", ErrorClass{Verdict: MaybeDone, Status: 503, Retry: 1,
		Advice: "retry with the same event_id: the command runs at most once"})
	CodeBusy  = Define("busy", ErrorClass{Status: 503, Retry: 1})
	codeStale = Define("stale", ErrorClass{Status: 503, Retry: 1,
		Advice: "try again, query the leader, or relax the read options (consistency, " +
			"max_staleness, min_index, timeout)"})
	CodeNotReady    = Define("not_ready", ErrorClass{Status: 503, Retry: 1})
	CodePartitioned = Define("partitioned",
		ErrorClass{Verdict: NotDone, Status: 503, Retry: 1, Advice: "use another replica"})
	CodeStopping = Define("stopping",
		ErrorClass{Verdict: NotDone, Status: 503, Retry: 1, Advice: "use another replica"})
	CodeUnknownNode = Define("unknown_node", ErrorClass{Status: 404, Advice: "GET /admin/status lists the replicas"})
	codeQuorum      = Define("quorum", ErrorClass{Status: 409})
	codeNotVoter    = Define("not_voter", ErrorClass{Status: 409})
	CodePeer        = Define("peer_unreachable", ErrorClass{Status: 409})
	codeRemoved     = Define("removed", ErrorClass{Status: 409})
	CodeInterrupted = Define("interrupted",
		ErrorClass{Status: 502, Advice: "to retry, send the command with a new event id"})
	CodeUnsent = Define("unsent",
		ErrorClass{Status: 503, Retry: 1, Advice: "send the command again with a new event id"})
	CodeInternal = Define("internal", ErrorClass{Status: 500})

	codeUnsupportedEncoding = Define("unsupported_encoding", ErrorClass{Status: 415})
)

// sentinelCodes maps sentinel errors to codes. An error can wrap several sentinels; the first match wins.
var sentinelCodes = []struct {
	err  error
	code Code
}{
	// ErrUnknownOutcome must precede the errors that it wraps, which alone would imply that nothing was done.
	{cluster.ErrUnknownOutcome, CodeUnknownOutcome},
	{cluster.ErrStopped, CodeStopping},
	{cluster.ErrStale, codeStale},
	{cluster.ErrStarting, CodeStarting}, // can also match ErrNoLeader and ErrForming
	{cluster.ErrNoLeader, CodeNoLeader},
	{cluster.ErrNotLeader, CodeNotLeader},
	{cluster.ErrIsLeader, CodeNotLeader}, // this replica became the leader while forwarding
	{cluster.ErrBusy, CodeBusy},
	{cluster.ErrUnknownNode, CodeUnknownNode},
	{cluster.ErrQuorum, codeQuorum},
	{cluster.ErrConflict, CodeConflict},
	{cluster.ErrUnreachable, CodePeer},
	{cluster.ErrNotVoter, codeNotVoter},
	{cluster.ErrRemoved, codeRemoved},
	{cluster.ErrForming, CodeNotReady},
	{context.DeadlineExceeded, CodeTimeout},
}

// ProblemOf converts any error to a Problem. An unrecognized error indicates a bug and gets CodeInternal.
func ProblemOf(err error) *Problem {
	if p, ok := errors.AsType[*Problem](err); ok {
		return p
	}
	if unparsable, ok := errors.AsType[*UnparsableBodyError](err); ok {
		return &Problem{Code: CodeBadBody, Detail: "There was an error parsing the body: " + unparsable.Why}
	}
	for _, sentinel := range sentinelCodes {
		if errors.Is(err, sentinel.err) {
			return &Problem{Code: sentinel.code, Detail: err.Error()}
		}
	}
	return &Problem{Code: CodeInternal, Detail: "internal error: " + err.Error()}
}
