package evict

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
	"github.com/kvctrl/kvctrl/registry"
)

// This file writes the operation record of a round, and reads it back on any replica for kvctrld status.

const (
	maxNamedPools = 10

	detailPrefix    = "over quota: "
	detailSeparator = " servers failed: "
	unreportedError = "the server confirmed the deletes but reported none: " +
		"the files are gone, or its storage rejects deletes"
	ineffectiveError = "the server confirmed the deletes, but a scan has shown that its storage keeps the files"
)

// summarize returns the result of the round's operation: done if no server failed, failed if all did and nothing was
// deleted, and partial otherwise.
func (r *round) summarize(outcomes []registry.WorkerOutcome) registry.EventFinish {
	r.markUnprovenDeletes(outcomes)
	var failures []string
	finish := registry.EventFinish{
		State:   registry.EventDone,
		Workers: outcomes,
		Detail:  r.describeGoals(),
	}
	for _, outcome := range outcomes {
		finish.NumTokens += outcome.NumTokens
		if outcome.Error != "" {
			failures = append(failures, jobs.Quote(outcome.Instance)+": "+outcome.Error)
		}
	}
	if len(failures) == 0 {
		return finish
	}
	finish.State = registry.EventPartial
	finish.Cause = "partial"
	if len(failures) == len(outcomes) && finish.NumTokens == 0 {
		finish.State = registry.EventFailed
	}
	finish.Detail += fmt.Sprintf("; %d of %d%s%s",
		len(failures), len(outcomes), detailSeparator, strings.Join(failures, "; "))
	return finish
}

// describeGoals returns the reason for the round, followed by its tenants or pools.
func (r *round) describeGoals() string {
	var names []string
	for i, g := range r.goals {
		switch {
		case g.reason == overQuota:
			names = append(names, jobs.Quote(g.salt))
		case i < maxNamedPools:
			names = append(names, jobs.Quote(pools.ID(g.pool)))
		case i == maxNamedPools:
			names = append(names, fmt.Sprintf("and %d more", len(r.goals)-i))
		}
	}
	prefixes := [...]string{overQuota: detailPrefix, overLimit: "over limit: ", idle: "idle: "}
	return prefixes[r.goals[0].reason] + strings.Join(names, ", ")
}

// markUnprovenDeletes fails the outcome of each server with an adapter that has reported none of its repeated deletes,
// or whose deletes a scan has refuted.
func (r *round) markUnprovenDeletes(outcomes []registry.WorkerOutcome) {
	for i := range outcomes {
		outcome := &outcomes[i]
		fail := func(victims []victim, cause string) {
			if len(victims) > 0 {
				outcome.NumTokens = max(outcome.NumTokens-int64(len(victims)), 0)
				outcome.State, outcome.Error = registry.EventFailed, cause
			}
		}
		for _, q := range r.requests[outcome.Instance] {
			if r.isRetry && r.reports[q.Adapter].all == 0 {
				fail(q.unreported, unreportedError)
			}
			fail(q.retried, ineffectiveError)
		}
	}
}

// Progress reports what the given eviction operations, newest first, show about a tenant. evicting is true if the
// latest finished one has deleted the tenant's data without a failure. Otherwise failure describes what went wrong, or
// is empty if no finished operation names the tenant.
func Progress(operations []registry.Event, salt string) (evicting bool, failure string) {
	name := jobs.Quote(salt)
	i := slices.IndexFunc(operations, func(op registry.Event) bool {
		tenants, _, _ := strings.Cut(op.Detail, detailSeparator)
		return strings.HasPrefix(tenants, detailPrefix) && strings.Contains(tenants, " "+name)
	})
	if i < 0 {
		return false, ""
	}
	_, failure, _ = strings.Cut(operations[i].Detail, detailSeparator)
	return operations[i].State == registry.EventDone, failure
}
