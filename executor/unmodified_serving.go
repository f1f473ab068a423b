package executor

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// Without the plugin, a command that removes or compresses chunks takes them from the requests that are waiting for
// them, which then fail, crash the engine or store wrong data. An engine reports no requests, so the executor judges
// by its stores whether it is serving.

const (
	// servingTime is how long an engine must have stored chunks to count as serving. A script that sends a few requests
	// before its commands stays below that.
	servingTime = 10 * time.Second
	// watchTime is the longest time that a command waits for another store, and the pause that shows an idle engine.
	watchTime = 5 * time.Second
	// lastRequestLag is how long after a command's acceptance a store may still be that of a request that has ended.
	lastRequestLag = time.Second
	// storeRecheck is how often a command looks for another store.
	storeRecheck = 50 * time.Millisecond

	reasonServing = "it is serving requests, which could fail or get wrong answers without " + pluginName
)

// mayHarmRequests reports whether the command must not act on its source while that is serving.
func (op *operation) mayHarmRequests() bool {
	c := op.command
	doesNothing := c.Kind == registry.CommandClear && c.Source.Location != cpuBackend
	isHarmful := c.Kind == registry.CommandCompress || c.deletes() && !doesNothing
	lacksPlugin := func(t task) bool { return isUnmodified(t.source) }
	return isHarmful && !op.executor.opts.UnsafeCommands && slices.ContainsFunc(op.tasks, lacksPlugin)
}

// latestStore returns when the source last stored a chunk, if it had done so for servingTime. Otherwise it returns the
// zero time.
func (op *operation) latestStore() (latest time.Time) {
	for _, t := range op.tasks {
		streak := op.registry().StoreStreak(t.worker.WorkerRef)
		first, last := time.UnixMicro(int64(streak.First)), time.UnixMicro(int64(streak.Last))
		if last.Sub(first) >= servingTime && last.After(latest) {
			latest = last
		}
	}
	return latest
}

// isServing reports whether the command has found its source serving, or does so now. It does not wait.
func (op *operation) isServing() bool {
	if !op.mayHarmRequests() {
		return false
	}
	last := op.latestStore()
	isNew := last.Sub(op.accepted) > lastRequestLag && op.executor.opts.Now().Sub(last) < watchTime
	op.foundServing = op.foundServing || isNew
	return op.foundServing
}

// watchRequests waits until it is known whether the source is serving, and refuses a clear or a compression if it is.
//
// The watch counts from the command's acceptance, so the commands in a queue watch at the same time. It may take half
// of the deadline, and a source that would need longer to show that it is idle counts as serving.
func (op *operation) watchRequests(ctx context.Context) error {
	c := op.command
	for op.mayHarmRequests() && !op.isServing() {
		end := slices.MinFunc([]time.Time{op.latestStore(), op.accepted}, time.Time.Compare).Add(watchTime)
		remaining := end.Sub(op.executor.opts.Now())
		if remaining <= 0 {
			return nil
		}
		if end.Sub(op.accepted) > c.Deadline/2 {
			op.foundServing = true
			break
		}
		if c.hasPartner() {
			op.dest.watch()
		}
		if !backoff.Sleep(ctx, min(remaining, storeRecheck)) {
			return op.errBusy()
		}
	}
	if !op.isServing() || c.Kind == registry.CommandMove {
		return nil
	}
	return planErrorf(string(CauseEngineServing), "%s is refused on instance %q, because %s. Install the plugin, or "+
		"take the engine out of your router, and then send the command with a new event id. The setting "+
		"unsafe-commands turns this check off", c.Kind, c.Source.Instance, reasonServing)
}
