package plan

import "github.com/kvctrl/kvctrl/registry"

// Cause returns the stable code with which an operation records a failure.
func Cause(f Failure) string {
	switch f {
	case Unreachable:
		return "unreachable"
	case NoResponse:
		return "timeout"
	case Rejected:
		return "worker_error"
	}
	return "bad_answer"
}

// Outcome returns the final state and the cause of an operation that failed with err after changing affected keys.
func Outcome(err error, affected int64) (registry.EventState, string) {
	switch failure := FailureOf(err); {
	case failure == 0: // The requests succeeded, but a follow-up entry was not committed.
		return registry.EventPartial, "partial"
	case affected > 0:
		return registry.EventPartial, Cause(failure)
	case failure == NoResponse:
		return registry.EventTimedOut, Cause(failure)
	default:
		return registry.EventFailed, Cause(failure)
	}
}
