package servers

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/registry"
)

// startRound records a round as one operation in the log, sends its requests in the background with one goroutine
// per server, and adds the round to openRounds. If the operation cannot start, it logs a warning and the next pass
// plans again.
func (e *evictor) startRound(ctx context.Context, round *evictionRound) {
	var servers []registry.WorkerRef
	for _, id := range slices.Sorted(maps.Keys(round.requests)) {
		servers = append(servers, registry.WorkerRef{Instance: id})
	}
	work := func(turn *lifecycle.Execution) (registry.EventFinish, error) {
		defer func() {
			round.reportDeadline = e.now().Add(eventReportTimeout)
			close(round.sent)
		}()
		if err := turn.Begin(servers); err != nil {
			return registry.EventFinish{}, err
		}
		outcomes := make([]registry.WorkerOutcome, len(servers))
		var senders sync.WaitGroup
		for i, server := range servers {
			senders.Go(func() { outcomes[i] = e.evictOnServer(turn.Context(), round, server) })
		}
		senders.Wait()
		return summarizeRound(round, outcomes), nil
	}
	operation := lifecycle.Job{
		ID:     NewEventID(registry.CommandEvict),
		Kind:   registry.CommandEvict,
		Source: registry.Target{Location: chunks.L2.String()},
		Tokens: int64(round.victimCount),
	}
	const detach = true
	_, err := e.operations.Do(ctx, operation, detach, func() (lifecycle.Work, error) { return work, nil })
	if _, hasRun := errors.AsType[*lifecycle.CommandError](err); err == nil || hasRun {
		e.openRounds = append(e.openRounds, round)
	} else if ctx.Err() == nil {
		e.logger.Warn("cannot start a quota eviction; will retry", "error", err)
	}
}

// evictOnServer sends a server's requests one at a time. After a failure, it skips the remaining requests
// for that adapter.
func (e *evictor) evictOnServer(ctx context.Context, round *evictionRound,
	server registry.WorkerRef) registry.WorkerOutcome {
	outcome := registry.WorkerOutcome{WorkerRef: server, State: registry.EventDone}
	failedBackends := map[string]bool{}
	for _, request := range round.requests[server.Instance] {
		if failedBackends[request.backend] {
			continue
		}
		deleted, err := e.sendRequest(ctx, round, request)
		outcome.NumTokens += deleted
		if err != nil {
			failedBackends[request.backend] = true
			outcome.Error = err.Error()
			outcome.State, _ = plan.Outcome(planError(err), outcome.NumTokens)
		}
	}
	return outcome
}

// sendRequest sends one eviction request through the gate, records the outcome in request and in the statistics, and
// returns the number of deleted keys. A round can take minutes, so it first drops the victims that have been pinned
// or whose tenant's quota has changed. After success, it removes from the directory the victims for which no cache
// event will come.
func (e *evictor) sendRequest(ctx context.Context, round *evictionRound, request *evictionRequest) (int64, error) {
	result, err := e.gate.delete(ctx, request.server, func() (Deletion, error) {
		request.victims = slices.DeleteFunc(request.victims, func(v victim) bool {
			return e.quotaChanged(round, v.Salt) || e.directory.Pinned(v.Key) > 0
		})
		request.sentAtClock = e.directory.Chunks().Clock()
		deletion := Deletion{Adapter: adapterParameter(e.directory, request.server.ID, request.backend)}
		for _, v := range request.victims {
			deletion.Keys = append(deletion.Keys, v.Key)
		}
		return deletion, nil
	})
	switch {
	case errors.Is(err, errGateClosed): // Nothing was sent, so the server needs no backoff.
		return 0, err
	case err != nil:
		request.failed = true
		e.copiesFailed.Add(int64(len(request.victims)))
		return result.Deleted, err
	case len(request.victims) == 0:
		return 0, nil
	}
	request.succeeded = true
	e.copiesDeleted.Add(int64(len(request.victims)))

	unreported := map[directory.Pool][]chunks.Key{}
	for _, v := range request.victims {
		if v.noReport {
			unreported[v.pool.Pool] = append(unreported[v.pool.Pool], v.Key)
		} else {
			request.awaitingReport = append(request.awaitingReport, v)
		}
	}
	for pool, keys := range unreported {
		// If this fails, a later round evicts the same keys again.
		err = errors.Join(err, e.removePlacements(ctx, pool.Holder(), keys))
	}
	return result.Deleted, err
}

// summarizeRound builds the final operation record of an eviction round from the outcomes per server. The state is
// done if no server failed, failed if all did and nothing was deleted, and partial otherwise. The detail names the
// tenants and the failures.
func summarizeRound(round *evictionRound, outcomes []registry.WorkerOutcome) registry.EventFinish {
	var tenants []string
	for _, salt := range slices.Sorted(maps.Keys(round.tenants)) {
		tenants = append(tenants, Quote(salt))
	}
	finish := registry.EventFinish{
		State:   registry.EventDone,
		Workers: outcomes,
		Detail:  "over quota: " + strings.Join(tenants, ", "),
	}
	var failures []string
	for _, outcome := range outcomes {
		finish.NumTokens += outcome.NumTokens
		if outcome.Error != "" {
			failures = append(failures, Quote(outcome.Instance)+": "+outcome.Error)
		}
	}
	if len(failures) == 0 {
		return finish
	}
	finish.State = registry.EventPartial
	if len(failures) == len(outcomes) && finish.NumTokens == 0 {
		finish.State = registry.EventFailed
	}
	finish.Cause = "partial"
	finish.Detail += fmt.Sprintf("; %d of %d servers failed: %s",
		len(failures), len(outcomes), strings.Join(failures, "; "))
	return finish
}
