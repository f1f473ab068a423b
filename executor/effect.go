package executor

import (
	"context"
	"fmt"
	"slices"
	"sort"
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

// KeysOf returns a function that computes the keys under which an instance stores the
// chunks of a prompt, judging by what the instance holds now. last returns the key of the
// last chunk within the first n tokens. ok is false if the instance does not hold the
// start of the prompt under any known profile.
type KeysOf func(r *registry.Registry, instance string, tokens []int64) (last func(n int) (registry.Key, bool), ok bool)

// promptKeys calls Options.KeysOf with the prompt of a command. It returns nil if the keys are unknown.
func (e *Executor) promptKeys(c *Command, instance string) (last func(n int) (registry.Key, bool)) {
	if e.opts.KeysOf == nil || len(c.tokens()) == 0 {
		return nil
	}
	ids := make([]int64, len(c.tokens()))
	for i, t := range c.tokens() {
		id, ok := t.Int64()
		if !ok { // No vocabulary contains such a number.
			return nil
		}
		ids[i] = id
	}
	if last, ok := e.opts.KeysOf(e.opts.Registry(), instance, ids); ok {
		return last
	}
	return nil
}

// firstChunkEnd returns the length of a prompt's first chunk, but at most limit.
func firstChunkEnd(last func(n int) (registry.Key, bool), limit int) int {
	return sort.Search(limit, func(n int) bool { _, ok := last(n); return ok && n > 0 })
}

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

// expectsEffect reports whether the index lists chunks that a command should act on: any chunk in the location for a
// clear, and otherwise the first chunk of the prompt. It ignores a CPU cache that is waiting for a full sync.
func (e *Executor) expectsEffect(c *Command) bool {
	var streams []registry.StreamRef
	for _, w := range e.opts.Registry().Workers(c.Source.Instance) {
		if l := locationOf(w, c.Source.Location); l.Keys > 0 && !(l.Lossy && w.Beats && l.Location == cpuBackend) {
			streams = append(streams, registry.StreamRef{WorkerRef: w.WorkerRef, Location: l.Location})
		}
	}
	if c.Kind == registry.CommandClear {
		return len(streams) > 0
	}
	last := e.promptKeys(c, c.Source.Instance)
	if last == nil {
		return false
	}
	first, ok := last(firstChunkEnd(last, len(c.tokens())))
	return ok && slices.ContainsFunc(e.opts.Registry().Holders(first), func(holder registry.StreamRef) bool {
		return slices.Contains(streams, holder)
	})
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
func (e *Executor) checkEffect(ctx context.Context, c *Command, f *registry.EventFinish) {
	if f.State != registry.EventDone || f.NumTokens != 0 ||
		awaitIndex(ctx, eventLag, func() bool { return !e.expectsEffect(c) }) {
		return
	}
	held, reason := "the prompt", "the engine may be unhealthy, or may have evicted it without a report; see its log"
	if c.Kind == registry.CommandClear {
		held, reason = "chunks", "LMCache keeps chunks that are pinned, in use, or were part of a move"
		if c.Source.Location != cpuBackend {
			reason = "LMCache can clear only " + cpuBackend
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
