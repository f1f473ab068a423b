package api

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
)

// This file reports the limits of the replicated state to the senders of rejected requests and to operators.

// limitFeature returns the metrics of how much of each limit is in use.
func limitFeature() feature {
	return feature{metrics: replica.LimitMetrics("kvctrl_coordinator_",
		func(sample *planeSample) []limits.Usage { return slices.Concat(sample.limits(), sample.requestLimits) })}
}

// rejectionVisibleFor is how long a rejected event batch is listed as a problem.
const rejectionVisibleFor = 10 * time.Minute

// addRejectedEvents adds a problem for each MP server that recently had an event batch rejected because of a limit.
func (s *Server) addRejectedEvents(problems *replica.Problems) {
	for _, r := range s.opts.Directory.Rejections() {
		if s.opts.Now().Sub(time.Unix(r.At, 0)) >= rejectionVisibleFor {
			continue
		}
		problems.AddFinding(problem.LimitReached.
			New("cache events were rejected and are missing from the index: "+r.Limit).Of(problem.Server, r.Instance))
	}
}

// firstExceededLimit describes the limit that caused the first rejected batch of a request, or returns "".
func (s *Server) firstExceededLimit(batches []directory.Batch, verdicts []directory.Verdict) string {
	for i, verdict := range verdicts {
		if verdict == directory.Rejected {
			return s.opts.Directory.ExceededLimit(batches[i].Instance)
		}
	}
	return ""
}

// errRegistrationLimit returns the error for a registration that would exceed the limits of the replicated state.
func errRegistrationLimit(id string) error {
	return rest.Problemf(rest.CodeBusy, "cannot register MP server %q: the limit is %d servers, with %d MiB of ids, "+
		"addresses and metadata in total", id, directory.MaxServers, directory.MaxRegistrationBytes>>20)
}
