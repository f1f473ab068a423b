package lifecycle

import (
	"errors"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/fault"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// Problems returns a finding of the given type for each member whose commands keep being refused or keep failing, or
// that keeps failing the moves to it. Only the leader has any findings.
//
// kind is what the members are, such as problem.Engine. registered returns the time of a member's latest registration,
// or false if it has left.
func (r *Runner) Problems(t *problem.Type, kind string,
	registered func(member string) (registry.Micros, bool)) []problem.Finding {
	if r.Leading() == 0 {
		return nil
	}
	isStale := func(member string, latest time.Time) bool {
		at, ok := registered(member)
		return !ok || at > registry.Micros(latest.UnixMicro())
	}
	r.outcomes.Forget(isStale)
	r.arrivals.Forget(isStale)

	now := r.opts.Now()
	findings := r.outcomes.Findings(t, kind, "its commands", now)
	named := map[string]bool{}
	for _, f := range findings {
		named[f.Name] = true
	}
	destinations := r.arrivals.Findings(t, kind, "the moves to it", now)
	return append(findings, slices.DeleteFunc(destinations, func(f problem.Finding) bool { return named[f.Name] })...)
}

// forgetOutcomes is called when a term begins, because another leader may have seen the members recover.
func (r *Runner) forgetOutcomes() {
	all := func(string, time.Time) bool { return true }
	r.outcomes.Forget(all)
	r.arrivals.Forget(all)
}

// recordRejection counts a command that was not admitted. A member without open commands has not caused that. The
// caller holds mu.
func (r *Runner) recordRejection(j Job) {
	if member := j.Source.Instance; member != "" && r.limits.commands.held[member] > 0 { // Eviction has no member.
		r.outcomes.Rejected(member, r.opts.Now())
	}
}

// recordOutcome counts a command that has ended, for the members about which it says something.
func (r *Runner) recordOutcome(j Job, ev registry.Event, err error) {
	source, dest, now := j.Source.Instance, j.Dest.Instance, r.opts.Now()
	switch party, _ := fault.Of(&ev); {
	case source == "":
	case err == nil:
		r.outcomes.Succeeded(source, now)
		if dest != "" && ev.NumTokens > 0 {
			r.arrivals.Succeeded(dest, now)
		}
	case errors.Is(err, ErrBusy):
		r.outcomes.Expired(source, now)
	case party == fault.Source:
		r.outcomes.Failed(source, fault.Code(&ev), now)
	case party == fault.Destination:
		r.arrivals.Failed(dest, fault.Code(&ev), now)
	}
}
