package executor

import (
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/registry"
)

// UnknownInstanceError is returned when a command names an instance without workers.
type UnknownInstanceError struct{ Instance string }

func (e *UnknownInstanceError) Error() string {
	return fmt.Sprintf("no worker of instance %q is registered", e.Instance)
}

// Cause returns the cause in the record of a command whose instance left while it waited.
func (e *UnknownInstanceError) Cause() string { return "unknown_instance" }

// PlanError is returned when a command is not possible with the workers of its instances.
// Nothing was sent. Nothing was logged either, unless the workers changed while the
// command waited.
type PlanError struct {
	Code   string // such as "ranks" or "address_shared"; docs/reference/codes.md lists them
	Detail string
}

func (e *PlanError) Error() string { return e.Detail }

// Cause returns the cause in the record of a command that became impossible while it waited.
func (e *PlanError) Cause() string { return e.Code }

func planErrorf(code, format string, args ...any) error {
	return &PlanError{Code: code, Detail: fmt.Sprintf(format, args...)}
}

// Cause is the reason why a command did not succeed, and its error code. Package fault lists who is at fault for each,
// and the more precise causes that the record of a move can have.
type Cause string

const (
	CauseWorkerError   Cause = "worker_error"   // a worker answered with an error
	CauseBadResponse   Cause = "bad_answer"     // a worker sent an invalid answer
	CauseTimeout       Cause = "timeout"        // a worker did not answer in time
	CauseUnreachable   Cause = "unreachable"    // no connection to a worker: nothing was sent to it
	CauseNoLocation    Cause = "no_location"    // no worker of the instance has the location
	CauseNoEffect      Cause = "no_effect"      // the workers did nothing, although the index lists chunks to act on
	CauseNotArrived    Cause = "not_arrived"    // the destination of a move did not report the chunks
	CauseDisagree      Cause = "disagree"       // all ranks carried it out, but reported different counts
	CausePartial       Cause = "partial"        // some ranks carried it out, others did not
	CauseCompressed    Cause = "compressed"     // a move was not sent, because an earlier command compressed the prompt
	CauseNoRoom        Cause = "no_room"        // the prompt does not fit into the CPU cache of an engine
	CauseFenced        Cause = "fenced"         // the plugin rejected it as another engine's, or as a deposed leader's
	CauseEngineServing Cause = "engine_serving" // it was not sent, because it could harm an unmodified engine
	CauseUnsent        Cause = lifecycle.CauseUnsent
	CauseInterrupted   Cause = "interrupted" // the leader that ran it was lost
)

// CommandError is returned when a command ended in any state other than done.
type CommandError struct {
	Event registry.Event
	Cause Cause
}

func (e *CommandError) Error() string { return e.Event.Detail }

// ErrorOf returns the error with which Do ends for those who wait while a command runs, given its final record.
func ErrorOf(ev registry.Event) error { return convertError(lifecycle.ErrorOf(ev)) }

// convertError converts a *lifecycle.CommandError to this package's *CommandError, and returns other errors unchanged.
func convertError(err error) error {
	if failed, ok := errors.AsType[*lifecycle.CommandError](err); ok {
		return &CommandError{Event: failed.Event, Cause: Cause(fault.Code(&failed.Event))}
	}
	return err
}
