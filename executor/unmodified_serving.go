package executor

import (
	"context"
	"maps"
	"slices"
	"sync"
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
	// watchMemory is how long the result of a watch is kept.
	watchMemory = 10 * time.Minute

	reasonServing = "it is serving requests, which could fail or get wrong answers without " + pluginName
)

// watchResult is what a watch has found. The zero value means that there was none.
type watchResult struct {
	at         time.Time
	wasServing bool
}

// watchResults has the result of each instance's latest watch. The zero value is ready for concurrent use.
type watchResults struct {
	mu         sync.Mutex
	byInstance map[string]watchResult
}

func (w *watchResults) get(instance string) watchResult {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.byInstance[instance]
}

func (w *watchResults) set(instance string, result watchResult) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byInstance == nil {
		w.byInstance = map[string]watchResult{}
	}
	maps.DeleteFunc(w.byInstance, func(_ string, r watchResult) bool { return result.at.Sub(r.at).Abs() > watchMemory })
	w.byInstance[instance] = result
}

// takesChunks reports whether a command removes or converts chunks that requests may be waiting for.
func (c *Command) takesChunks() bool {
	doesNothing := c.Kind == registry.CommandClear && c.Source.Location != cpuBackend
	return c.Kind == registry.CommandCompress || c.deletes() && !doesNothing
}

// mayHarmRequests reports whether the command must not act on its source while that is serving.
func (op *operation) mayHarmRequests() bool {
	lacksPlugin := func(t task) bool { return isUnmodified(t.source) }
	return op.command.takesChunks() && !op.executor.opts.UnsafeCommands && slices.ContainsFunc(op.tasks, lacksPlugin)
}

// latestStreak returns the source's latest streak of stores that has lasted for servingTime, or zero times. A watch
// that has found the source idle ends a streak.
func (op *operation) latestStreak() (began, latest time.Time) {
	watched := op.lastWatch
	for _, t := range op.tasks {
		streak := op.registry().StoreStreak(t.worker.WorkerRef)
		first, last := time.UnixMicro(int64(streak.First)), time.UnixMicro(int64(streak.Last))
		isPast := !watched.at.After(op.executor.opts.Now()) // The clock may have been set back.
		if !watched.wasServing && watched.at.After(first) && isPast {
			first = watched.at
		}
		if last.Sub(first) >= servingTime && last.After(latest) {
			began, latest = first, last
		}
	}
	return began, latest
}

// isServing reports whether the command has found its source serving, or does so now. It does not wait.
func (op *operation) isServing() bool {
	if !op.mayHarmRequests() {
		return false
	}
	_, last := op.latestStreak()
	isNew := last.Sub(op.accepted) > lastRequestLag && op.executor.opts.Now().Sub(last) < watchTime
	op.foundServing = op.foundServing || isNew
	return op.foundServing
}

// watchRequests waits until it is known whether the source is serving, and refuses a clear or a compression if it is.
//
// The watch counts from the command's acceptance, so the commands in a queue watch at the same time.
func (op *operation) watchRequests(ctx context.Context) error {
	c := op.command
	op.lastWatch = op.executor.watches.get(c.Source.Instance)
	hasWatched := false
	for op.mayHarmRequests() && !op.isServing() {
		began, latest := op.latestStreak()
		end := slices.MinFunc([]time.Time{latest, op.accepted}, time.Time.Compare).Add(watchTime)
		remaining := end.Sub(op.executor.opts.Now())
		if remaining <= 0 {
			break
		}
		if op.skipsWatch(began, end) {
			op.foundServing, hasWatched = true, false
			break
		}
		if c.hasPartner() {
			op.dest.watch()
		}
		if !backoff.Sleep(ctx, min(remaining, storeRecheck)) {
			return op.errBusy()
		}
		hasWatched = true
	}
	if hasWatched {
		op.executor.watches.set(c.Source.Instance, watchResult{op.executor.opts.Now(), op.foundServing})
	}
	if !op.isServing() || c.Kind == registry.CommandMove {
		return nil
	}
	return planErrorf(string(CauseEngineServing), "%s is refused on instance %q, because %s. Install the plugin, or "+
		"take the engine out of your router, and then send the command with a new event id and a timeout of at least "+
		"%s. The setting unsafe-commands turns this check off", c.Kind, c.Source.Instance, reasonServing, 2*watchTime)
}

// skipsWatch reports whether the source counts as serving without a watch until end. Its streak began at streakBegan.
//
// A watch may take half of the deadline of each command in the queue. If the last one has found the same streak of
// requests, the next would probably find it again. A move then relies on that for servingTime, because it only becomes
// a copy, and no command keeps a harmless one waiting.
func (op *operation) skipsWatch(streakBegan, end time.Time) bool {
	c := op.command
	watched := op.lastWatch
	wasServing := watched.wasServing && watched.at.After(streakBegan)
	isRecent := op.executor.opts.Now().Sub(watched.at) < servingTime
	if end.Sub(op.accepted) > c.Deadline/2 || wasServing && isRecent && c.Kind == registry.CommandMove {
		return true
	}
	remaining := end.Sub(op.executor.opts.Now())
	return op.executor.queues.hasFollower(op.place, func(follower *Command, waited time.Duration) bool {
		return waited+remaining > follower.Deadline/2 || wasServing && !follower.takesChunks()
	})
}
