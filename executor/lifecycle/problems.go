package lifecycle

import (
	"errors"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/registry"
)

// Problems returns a finding of the given type for each member whose commands keep being refused or keep failing. kind
// is what the members are, such as problem.Engine. Only the leader has any findings.
func (r *Runner) Problems(t *problem.Type, kind string) []problem.Finding {
	if r.Leading() == 0 {
		return nil
	}
	return r.outcomes.Findings(t, kind, r.opts.Now())
}

// recordRefusal counts a command that the limits have not admitted.
func (r *Runner) recordRefusal(j Job) {
	if member := j.Source.Instance; member != "" { // Eviction has no member.
		r.outcomes.Refused(member, r.opts.Now())
	}
}

// recordOutcome counts a command that has ended, unless that says nothing about its member.
func (r *Runner) recordOutcome(j Job, ev registry.Event, err error) {
	member := j.Source.Instance
	switch {
	case member == "":
	case err == nil:
		r.outcomes.Succeeded(member, r.opts.Now())
	case errors.Is(err, ErrBusy):
		r.outcomes.Expired(member, r.opts.Now())
	case ev.Cause != "" && !mayBeFaultOfDestination(ev):
		r.outcomes.Failed(member, ev.Cause, r.opts.Now())
	}
}

// mayBeFaultOfDestination reports whether a move has failed in a way that a healthy source can.
func mayBeFaultOfDestination(ev registry.Event) bool {
	isUndelivered := ev.Cause == "unreachable" || ev.Cause == "not_arrived" || timeouts.IsPeerSilent(ev.Detail)
	return ev.Dest.Instance != "" && isUndelivered
}
