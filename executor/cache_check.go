package executor

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
	"github.com/kvctrl/kvctrl/registry"
)

// A worker registers before LMCache starts its storage. If that fails, or whenever LMCache cannot use its remote store,
// vLLM serves without a cache, and the worker keeps sending heartbeats. Only a health check tells such an engine from
// an idle one.

const (
	cacheStartTime     = 45 * time.Second // how long after its registration an engine is first checked
	cacheCheckInterval = 10 * time.Second
	// cacheRecheckInterval applies to a working cache. It is long, because LMCache logs four lines for each check.
	cacheRecheckInterval = 2 * time.Minute
	cacheCheckTimeout    = 2 * time.Second // short, because commands for the worker wait meanwhile
	maxCacheChecks       = 64              // per cacheCheckInterval
)

// cacheState is what the leader remembers about the cache of an engine's process.
type cacheState struct {
	started bool      // it has stored a chunk or passed a check
	checked time.Time // of the latest attempt, even if there was no response
}

// isWorking reports whether a worker's cache has started, and has not failed its latest check.
func (s cacheState) isWorking(w registry.WorkerInfo) bool { return s.started && !w.CacheFailed }

// needsCheck reports whether a worker's cache is due for a check.
func (s cacheState) needsCheck(w registry.WorkerInfo, now time.Time) bool {
	if w.Unregistered || now.Sub(time.UnixMicro(int64(w.Registered))) < cacheStartTime {
		return false
	}
	if !s.isWorking(w) {
		return true
	}
	return w.HasSupportedPlugin() && now.Sub(s.checked) >= cacheRecheckInterval
}

// checkCaches checks each engine until its cache works, and from then on only if its plugin can report a pause. It is a
// leader task.
func (e *Executor) checkCaches(ctx context.Context, _ uint64) error {
	defer func() { // The next leader checks for itself.
		reg := e.opts.Registry()
		for _, w := range reg.Workers("") {
			reg.SetCacheFailed(w.WorkerRef, false)
		}
	}()
	var states map[process]cacheState
	for backoff.Sleep(ctx, cacheCheckInterval) {
		states = e.checkDueCaches(ctx, states)
	}
	return nil
}

// checkDueCaches runs one round of checks. It takes the states from the previous round, and returns the new ones.
func (e *Executor) checkDueCaches(ctx context.Context, previous map[process]cacheState) map[process]cacheState {
	now := e.opts.Now()
	states := map[process]cacheState{}
	var doubtful, working []registry.WorkerInfo // those that are due
	for _, engine := range e.opts.Registry().Instances() {
		// With an MLA model, only rank 0 has a cache.
		i := slices.IndexFunc(engine.Workers, func(w registry.WorkerInfo) bool { return w.Worker == 0 })
		if i < 0 {
			continue
		}
		w := engine.Workers[i]
		state := previous[processOf(w)]
		state.started = state.started || w.Stores
		states[processOf(w)] = state
		if !state.needsCheck(w, now) {
			continue
		}
		if state.isWorking(w) {
			working = append(working, w)
		} else {
			doubtful = append(doubtful, w)
		}
	}
	due := chooseCacheChecks(doubtful, working, states)
	ctx, cancel := context.WithTimeout(ctx, cacheCheckTimeout)
	defer cancel()
	check := func(w registry.WorkerInfo) bool { return e.checkCache(ctx, w, states[processOf(w)].started) }
	for i, started := range parallel.Map(due, check) {
		states[processOf(due[i])] = cacheState{started: started, checked: now}
	}
	return states
}

// chooseCacheChecks returns the workers to check in one round. Each group is sure of half of the round, so that routine
// checks do not delay the news of a recovery. Within a group, the longest wait comes first.
func chooseCacheChecks(doubtful, working []registry.WorkerInfo, states map[process]cacheState) []registry.WorkerInfo {
	byLatestCheck := func(a, b registry.WorkerInfo) int {
		return states[processOf(a)].checked.Compare(states[processOf(b)].checked)
	}
	slices.SortFunc(doubtful, byLatestCheck)
	slices.SortFunc(working, byLatestCheck)
	reservedForWorking := min(len(working), maxCacheChecks/2)
	doubtful = doubtful[:min(len(doubtful), maxCacheChecks-reservedForWorking)]
	working = working[:min(len(working), maxCacheChecks-len(doubtful))]
	return slices.Concat(doubtful, working)
}

// checkCache records the result of a worker's health check, and reports whether its cache has started by now. A worker
// that does not respond keeps its previous result, and a cache that has started can fail only by a pause.
func (e *Executor) checkCache(ctx context.Context, w registry.WorkerInfo, started bool) bool {
	reg := e.opts.Registry()
	if !ownsAddress(reg, w) {
		return started
	}
	code, message := e.healthOf(ctx, w, "CacheCheck")
	if !isResponse(code) {
		return started
	}
	if reason := pluginwire.ReasonForPause(message); reason != "" {
		reg.SetCachePaused(w.WorkerRef, reason)
		return started
	}
	// Releases without health checks respond with an error too, but one that names the message.
	failed := !started && code == CodeErrorResponse && !strings.Contains(message, "HealthWorkerMsg")
	reg.SetCacheFailed(w.WorkerRef, failed)
	return !failed
}
