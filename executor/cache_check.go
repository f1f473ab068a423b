package executor

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/pluginwire"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// A worker registers before LMCache starts its storage. If that fails, or LMCache cannot use its remote store, vLLM
// serves without a cache, and the worker keeps sending heartbeats. Only a health check tells such an engine from an
// idle one.

const (
	cacheStartTime     = 45 * time.Second // how long after its registration an engine is first checked
	cacheCheckInterval = 10 * time.Second
	cacheCheckTimeout  = 2 * time.Second // short, because commands for the worker wait meanwhile
	maxCacheChecks     = 64              // per interval
)

// checkCaches checks the engines that have never stored a chunk, each until it is healthy once. It is a leader task.
func (e *Executor) checkCaches(ctx context.Context, _ uint64) error {
	defer func() { // The next leader checks for itself.
		reg := e.opts.Registry()
		for _, w := range reg.Workers("") {
			reg.SetCacheFailed(w.WorkerRef, false)
		}
	}()
	var started map[process]bool
	for backoff.Sleep(ctx, cacheCheckInterval) {
		started = e.checkEmptyEngines(ctx, started)
	}
	return nil
}

// checkEmptyEngines runs one round of checks. Its argument and its result are the processes that need no further one.
func (e *Executor) checkEmptyEngines(ctx context.Context, known map[process]bool) (started map[process]bool) {
	reg := e.opts.Registry()
	started = map[process]bool{}
	var due []registry.WorkerInfo
	for _, engine := range reg.Instances() {
		// With an MLA model, only rank 0 has a cache.
		i := slices.IndexFunc(engine.Workers, func(w registry.WorkerInfo) bool { return w.Worker == 0 })
		if i < 0 {
			continue
		}
		switch w := engine.Workers[i]; {
		case w.Stores, known[processOf(w)]:
			started[processOf(w)] = true
			reg.SetCacheFailed(w.WorkerRef, false)
		case !w.Unregistered && e.opts.Now().Sub(time.UnixMicro(int64(w.Registered))) >= cacheStartTime:
			due = append(due, w)
		}
	}
	rand.Shuffle(len(due), func(i, j int) { due[i], due[j] = due[j], due[i] }) // gives every engine a turn
	due = due[:min(len(due), maxCacheChecks)]
	ctx, cancel := context.WithTimeout(ctx, cacheCheckTimeout)
	defer cancel()
	for i, ok := range mapConcurrently(due, func(w registry.WorkerInfo) bool { return e.checkCache(ctx, w) }) {
		started[processOf(due[i])] = ok
	}
	return started
}

// checkCache records the result of a worker's health check, and reports whether its cache has started.
func (e *Executor) checkCache(ctx context.Context, w registry.WorkerInfo) bool {
	if !ownsAddress(e.opts.Registry(), w) {
		return false
	}
	code, message := e.healthOf(ctx, w, "CacheCheck")
	if !isResponse(code) {
		return false
	}
	// Releases without health checks respond with an error too, but one that names the message.
	failed := code == CodeErrorAnswer && !strings.Contains(message, "HealthWorkerMsg")
	if reason := pluginwire.ReasonForPause(message); reason != "" {
		e.opts.Registry().SetCachePaused(w.WorkerRef, reason)
	} else {
		e.opts.Registry().SetCacheFailed(w.WorkerRef, failed)
	}
	return !failed
}
