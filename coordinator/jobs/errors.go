package jobs

import (
	"fmt"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// Causes with which the leader fails a job. Clients see them as failure_reason.
const (
	// CauseIncomplete applies if there is no more specific cause.
	CauseIncomplete = "incomplete"
	// CauseServerLeft means that the job's server has deregistered, expired or restarted.
	CauseServerLeft = "server_left"
	// CauseUnsupported means that a server is part of a multi-node engine, or that a target never evicts from L1.
	CauseUnsupported = "unsupported"
	// CauseNoReports means that a drained server has sent no cache events.
	CauseNoReports = "no_reports"
	// CauseNothingCopied means that the job had chunks to copy and copied none.
	CauseNothingCopied = "nothing_copied"
	// CauseBelowMinSaved means that a drain cannot show that it has saved the requested minimum.
	CauseBelowMinSaved = "below_min_saved"
	// CauseInternal means that the planner has panicked.
	CauseInternal = "internal"
)

// errJobEnded means that the job was cancelled or otherwise finished by someone else.
var errJobEnded = &Error{Cause: directory.CauseCancelled, Message: "the job was cancelled"}

var errPanicked = &Error{Cause: CauseInternal, Message: "internal error in kvctrl; search the leader's log for 'panic'"}

// Error is a job failure with a machine-readable cause.
type Error struct {
	State   registry.EventState // the job's final state; the default is registry.EventFailed
	Cause   string
	Message string
}

// Error returns the message without the cause.
func (e *Error) Error() string { return e.Message }

// errorf returns an *Error with a message formatted as by fmt.Sprintf.
func errorf(cause, format string, args ...any) error {
	return &Error{Cause: cause, Message: fmt.Sprintf(format, args...)}
}

func serverLeftError(id string) error {
	return errorf(CauseServerLeft, "MP server %s has left or restarted", Quote(id))
}

func multiNodeError(id string) error {
	return errorf(CauseUnsupported, "MP server %s holds one part of a multi-node engine's KV cache; "+
		"LMCache cannot copy such parts between servers", Quote(id))
}

func bufferOnlyError(id string) error {
	return errorf(CauseUnsupported, "MP server %s never evicts from L1 (--eviction-policy noop), "+
		"so copied chunks would fill its buffer permanently", Quote(id))
}

// Quote quotes a name for a message, as Python's repr does in LMCache's messages.
func Quote(s string) string {
	if strings.Contains(s, "'") && !strings.Contains(s, `"`) {
		return `"` + s + `"`
	}
	return "'" + strings.NewReplacer(`\`, `\\`, "'", `\'`, "\n", `\n`, "\r", `\r`, "\t", `\t`).Replace(s) + "'"
}
