package executor

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// LMCache can only empty a CPU cache. The engine plugin also empties a disk, and removes a single prompt from either.

func (c *Command) clearsPrompt() bool   { return c.Kind == registry.CommandClear && c.Tokens != nil }
func (c *Command) clearsLocation() bool { return c.Kind == registry.CommandClear && c.Tokens == nil }

// clearsWithPlugin reports whether the command is a clear that only the plugin can execute.
func (c *Command) clearsWithPlugin() bool {
	return c.clearsPrompt() || c.clearsLocation() && c.Source.Location == diskBackend
}

// clearMessage returns the message for one worker. A prompt goes into a pin message, so that a process that does not
// understand the request removes nothing, even if it has replaced the worker that announced the plugin.
func (c *Command) clearMessage(workerEventID string) lmcache.Message {
	if c.clearsPrompt() {
		location := pluginwire.Pin{Location: c.Source.Location, Clear: true}
		return &lmcache.PinWorkerMsg{WorkerEventID: workerEventID, Location: location.String()}
	}
	m := &lmcache.ClearWorkerMsg{WorkerEventID: workerEventID, Location: c.Source.Location}
	if c.Source.Location == diskBackend {
		// Stop after three quarters of the deadline, because a worker that is still busy at its end looks hung.
		m.TimeLimit = max(c.Deadline.Milliseconds()*3/4, 1)
	}
	return m
}

// clear sends the command and waits for its evictions, so that a lookup with the response's index sees them.
func (op *operation) clear(ctx context.Context) registry.EventFinish {
	if op.command.clearsPrompt() {
		return op.clearPrompt(ctx)
	}
	f := op.sendClear(ctx)
	if f.NumTokens > 0 {
		op.addCaveats()
	}
	op.hasLateEvictions = !op.awaitEvictions(ctx, &f)
	if f.State == registry.EventDone && op.command.Source.Location == cpuBackend {
		op.unmarkCleared()
	}
	return f
}

// sendClear sends the command, and combines the responses. The plugin removes chunks while requests run, so each rank
// may find others in use, or already gone.
func (op *operation) sendClear(ctx context.Context) registry.EventFinish {
	f := finishOf(op.command, op.sendAll(ctx, op.tasks))
	if op.command.clearsWithPlugin() {
		acceptDifferentCounts(&f)
	}
	return f
}

// acceptDifferentCounts turns a command whose ranks disagree into a success with the largest count.
func acceptDifferentCounts(f *registry.EventFinish) {
	if f.Cause != string(CauseDisagree) {
		return
	}
	f.State = registry.EventDone
	f.Cause = ""
	f.Detail = ""
	for _, w := range f.Workers {
		f.NumTokens = max(f.NumTokens, w.NumTokens)
	}
}

// evictionsSettle is how long no eviction must arrive before a command's evictions count as complete. LMCache sends a
// batch of events every 10 ms.
const evictionsSettle = 100 * time.Millisecond

// awaitEvictions waits up to eventLag for the evictions of a command whose keys are unknown, and reports whether they
// have arrived. The responses count tokens, so the number of chunks is only an estimate.
func (op *operation) awaitEvictions(ctx context.Context, f *registry.EventFinish) bool {
	var previous int64
	lastChange := time.Now()
	return op.awaitIndex(ctx, eventLag, func() bool {
		var total, left int64
		for i, t := range op.tasks {
			evicted, now := op.evictedSince(t.source)
			tokens := f.Workers[i].NumTokens
			if tokens == 0 || now.Location == "" { // Nothing will be reported.
				continue
			}
			emptied := evicted > 0 && now.Keys == 0
			if !emptied && evicted*lmcache.DefaultChunkSize < tokens {
				return false
			}
			total += evicted
			left += now.Keys
		}
		if total != previous {
			previous = total
			lastChange = time.Now()
		}
		return left == 0 || time.Since(lastChange) >= evictionsSettle
	})
}

// evictedSince returns how many chunks have left the source location of a worker since w was read, and the location's
// current state.
func (op *operation) evictedSince(w registry.WorkerInfo) (evicted int64, now registry.LocationInfo) {
	location := op.command.Source.Location
	before := locationOf(w, location)
	now = op.current(w.WorkerRef, location)
	evicted = before.Keys - now.Keys
	if before.Numbered && now.Gaps == before.Gaps {
		// New chunks may hide some evictions. Each event admits or evicts one key, so the number of events is the sum
		// of both, and the drop in keys is their difference. Half of the two together is the number of evictions.
		evicted = max(evicted, (now.NextSeq-before.NextSeq+evicted)/2)
	}
	return max(evicted, 0), now
}

// uncleared returns the number of chunks that a clear has left on a worker, not counting those stored meanwhile.
func (op *operation) uncleared(w registry.WorkerInfo) int64 {
	evicted, now := op.evictedSince(w)
	return min(locationOf(w, op.command.Source.Location).Keys-evicted, now.Keys)
}

// reportUncleared reports the chunks that a successful clear has left.
func (op *operation) reportUncleared(f *registry.EventFinish) {
	switch {
	case f.State != registry.EventDone:
	case op.command.clearsPrompt():
		op.reportUnclearedPrompt(f.NumTokens)
	default:
		for _, t := range op.tasks {
			op.effects.Remaining = max(op.effects.Remaining, op.uncleared(t.source))
		}
		op.warnOfRemaining("its chunks", op.keptByClear())
	}
}

// warnOfRemaining adds a warning if chunks remain. reason is why the engine may have kept them.
func (op *operation) warnOfRemaining(chunks, reason string) {
	source := op.command.Source
	isLossy := func(t task) bool { return op.current(t.source.WorkerRef, source.Location).Lossy }
	switch {
	case op.effects.Remaining == 0:
		return
	case slices.ContainsFunc(op.tasks, isLossy):
		reason = "the index has lost events, so the engine may no longer have them"
	case op.hasLateEvictions:
		reason += lateEvictions
	}
	op.warnf("instance %q is still listed with %d of %s: %s", source.Instance, op.effects.Remaining, chunks, reason)
}

// unmarkCleared removes the marks of compressed chunks that are gone after a clear. Evictions alone do not end the
// marks of a compression that never ran, or whose keys are unknown.
func (op *operation) unmarkCleared() {
	for _, t := range op.tasks {
		stream := streamOf(t.source, cpuBackend)
		op.unmarkAbsent(stream, op.marked(stream, registry.MarkCompressed))
		prompts := op.marked(stream, registry.MarkCompressedPrompt)
		if len(prompts) == 0 {
			continue
		}

		// The keys of these prompts are unknown, so their marks end only if no chunk that may be theirs remains.
		// uncleared is too low if events were on their way when the clear began. That is harmless only with the plugin,
		// so on an unmodified engine, every listed chunk counts.
		remaining := op.current(t.source.WorkerRef, cpuBackend).Keys
		if t.source.HasSupportedPlugin() {
			remaining = op.uncleared(t.source)
		}
		onlyMovedRemain := remaining <= int64(len(op.held(stream, op.movedAndUncompressed(stream))))
		if onlyMovedRemain && op.isIndexCurrent(stream) {
			op.changeMarks(stream, registry.MarkCompressedPrompt, prompts, unmarked)
		}
	}
}

// movedAndUncompressed returns a stream's moved chunks, except those that may belong to a prompt that was compressed
// while its keys were unknown. Such a chunk can still be marked as moved, and survives a clear if it is pinned.
func (op *operation) movedAndUncompressed(stream registry.StreamRef) (keys []registry.Key) {
	var moved []registry.Mark
	isCompressed := map[uint64]bool{} // by head
	for _, set := range op.registry().Marks(stream.WorkerRef) {
		switch {
		case set.Stream != stream:
		case set.Kind == registry.MarkMoved:
			moved = set.Marks
		case set.Kind == registry.MarkCompressedPrompt:
			for _, m := range set.Marks {
				isCompressed[m.Head] = true
			}
		}
	}
	for _, m := range moved {
		if !isCompressed[m.Head] {
			keys = append(keys, m.Key)
		}
	}
	return keys
}

// keptByClear explains which chunks survive a clear of the source.
func (op *operation) keptByClear() string {
	if op.tasks[0].source.HasSupportedPlugin() {
		return "LMCache keeps chunks that are pinned or in use"
	}
	return "LMCache keeps chunks that are pinned, in use, decompressed or moved"
}

const clearableLocations = "only " + cpuBackend + " and " + diskBackend + " can be cleared"

// explainNothingCleared says why a clear has removed none of the chunks that the index lists, and what to do about it.
func (op *operation) explainNothingCleared() string {
	switch {
	case !isRepaired(op.command.Source.Location):
		return clearableLocations + "; stop the engine and delete the data instead"
	case op.tasks[0].source.HasSupportedPlugin():
		return op.keptByClear() + "; unpin them, or retry when its requests have ended"
	}
	return op.keptByClear() + "; restart the engine to remove them"
}
