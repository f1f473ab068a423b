package executor

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file compares the workers' responses with the index. LMCache's workers respond with 0 tokens both if there was
// nothing to do and if they could not do it.

// cpuBackend is the only location that LMCache can clear, move chunks to, or report in a full sync.
const cpuBackend = "LocalCPUBackend"

// eventLag is how far the index may trail a worker's response. It is normally about 20 ms behind.
const eventLag = 2 * time.Second

// awaitIndex polls a condition on the index, and reports whether it became true before the timeout or the end of ctx.
func awaitIndex(ctx context.Context, timeout time.Duration, condition func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for range backoff.Attempts(ctx, 5*time.Millisecond, 100*time.Millisecond) {
		if condition() {
			return true
		}
	}
	return condition()
}

// expectsEffect reports whether the index lists chunks that the command should act on: any chunk in the location for a
// clear, and otherwise the first chunk of the prompt. An index that has lost events is no evidence.
func (op *operation) expectsEffect() bool {
	c, reg := op.command, op.registry()
	return slices.ContainsFunc(reg.Workers(c.Source.Instance), func(w registry.WorkerInfo) bool {
		l := locationOf(w, c.Source.Location)
		if c.Kind != registry.CommandClear {
			return !l.Lossy && op.chunks.known() && reg.Holds(streamOf(w, l.Location), op.chunks.keys[0])
		}
		mayBeEmpty := l.Lossy && l.Location == cpuBackend // Clearing another location always fails.
		return l.Keys > 0 && !mayBeEmpty
	})
}

func streamOf(w registry.WorkerInfo, location string) registry.StreamRef {
	return registry.StreamRef{WorkerRef: w.WorkerRef, Location: location}
}

// current returns what the index says now about one location of a worker.
func (op *operation) current(w registry.WorkerRef, location string) registry.LocationInfo {
	info, _ := op.registry().Worker(w)
	return locationOf(info, location)
}

// locationOf returns what a worker has reported about a location, or the zero value.
func locationOf(w registry.WorkerInfo, location string) registry.LocationInfo {
	for _, l := range w.Locations {
		if l.Location == location {
			return l
		}
	}
	return registry.LocationInfo{}
}

// checkEffect turns a success without any tokens into an error, for a command that was expected to have an effect. It
// first waits for evictions that may be on their way, such as those of a previous clear.
func (op *operation) checkEffect(ctx context.Context, f *registry.EventFinish) {
	c := op.command
	if f.State != registry.EventDone || f.NumTokens != 0 ||
		awaitIndex(ctx, eventLag, func() bool { return !op.expectsEffect() }) {
		return
	}
	held, reason := "the prompt", "commands cannot reach a prompt that was sent with lmcache.tag.* parameters. "+
		"Otherwise, the engine may be unhealthy, or may have evicted it without a report; see its log"
	if c.Kind == registry.CommandClear {
		held, reason = "chunks", "LMCache keeps chunks that are pinned, in use, or were part of a move; "+
			"restart the engine to remove them"
		if c.Source.Location != cpuBackend {
			reason = "LMCache can clear only " + cpuBackend + "; stop the engine and delete the data instead"
		}
	}
	f.State, f.Cause = registry.EventFailed, string(CauseNoEffect)
	f.Detail = fmt.Sprintf("%s had no effect, although instance %q has %s in %s: %s",
		c.Kind, c.Source.Instance, held, c.Source.Location, reason)
}

// checkMethod turns a success without any tokens into an error if LMCache does not know the compression method.
func checkMethod(c *Command, f *registry.EventFinish) {
	hasMethod := c.Kind == registry.CommandCompress || c.Kind == registry.CommandDecompress
	if hasMethod && c.Method != "cachegen" && f.State == registry.EventDone && f.NumTokens == 0 {
		f.State, f.Cause = registry.EventFailed, string(CauseNoEffect)
		f.Detail = fmt.Sprintf(`%s had no effect: LMCache supports only the method "cachegen", not %.64q`,
			c.Kind, c.Method)
	}
}

// checkLocation turns a success without any tokens into an error if no worker of the instance
// has the location. LMCache's workers answer 0 for a name that they do not know, so a
// misspelled location looks like an empty one.
//
// The command is still sent to the workers: some backends report no chunks, so only a worker knows all of its
// locations. An instance that has reported no location yet is not checked.
func (e *Executor) checkLocation(c *Command, f *registry.EventFinish) {
	if f.State != registry.EventDone || f.NumTokens != 0 {
		return
	}
	var has []string
	for _, w := range e.opts.Registry().Workers(c.Source.Instance) {
		for _, l := range w.Locations {
			has = append(has, fmt.Sprintf("%q", l.Location))
		}
	}
	if len(has) == 0 || slices.Contains(has, fmt.Sprintf("%q", c.Source.Location)) {
		return
	}
	slices.Sort(has)
	f.State, f.Cause = registry.EventFailed, string(CauseNoLocation)
	f.Detail = fmt.Sprintf("%s: no worker of instance %q stores anything in location %q; it has %s",
		c.Kind, c.Source.Instance, c.Source.Location, strings.Join(slices.Compact(has), ", "))
}

// explainWorkerError adds the likely cause to a worker's error, which is often a bare Python exception.
func (op *operation) explainWorkerError(f *registry.EventFinish) {
	if f.Cause != string(CauseWorkerError) {
		return
	}
	c, source := op.command, op.tasks[0].source
	switch {
	case c.Kind != registry.CommandClear && c.Tokens == nil:
		f.Detail += " (the request needs tokens)"
	case c.Kind == registry.CommandMove && c.Dest.Location != cpuBackend:
		f.Detail += " (the destination's location must be local_cpu)"
	case c.Kind == registry.CommandMove && source.PeerInitURL == nil:
		f.Detail += " (set enable_p2p on the source too, and restart it)"
	case source.CacheFailed:
		f.Detail += " (its cache has not started; see kvctrld status)"
	case c.Kind == registry.CommandCompress && source.Stores:
		f.Detail += " (LMCache compresses only in local_cpu, and only if no chunk of the prompt is compressed yet)"
	case c.Kind == registry.CommandDecompress && source.Stores:
		f.Detail += " (every cached chunk of the prompt must be compressed, so send the same tokens as for compress)"
	}
}
