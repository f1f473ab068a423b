package executor

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// clear sends the command and waits for its evictions, so that a lookup with the response's index sees them.
func (op *operation) clear(ctx context.Context) registry.EventFinish {
	f := finishOf(op.command, op.sendAll(ctx, op.tasks))
	if f.NumTokens > 0 {
		op.addCaveats()
	}
	op.hasLateEvictions = !op.awaitEvictions(ctx, &f)
	if f.State == registry.EventDone && op.command.Source.Location == cpuBackend {
		op.unmarkCleared()
	}
	return f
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
			previous, lastChange = total, time.Now()
		}
		return left == 0 || time.Since(lastChange) >= evictionsSettle
	})
}

// evictedSince returns how many chunks have left the source location of a worker since w was read, and the location's
// current state.
func (op *operation) evictedSince(w registry.WorkerInfo) (evicted int64, now registry.LocationInfo) {
	location := op.command.Source.Location
	before, now := locationOf(w, location), op.current(w.WorkerRef, location)
	evicted = before.Keys - now.Keys
	if before.Numbered && now.Gaps == before.Gaps { // Each event adds or removes one key.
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
	if f.State != registry.EventDone {
		return
	}
	source := op.command.Source
	reason := op.keptByClear()
	if op.hasLateEvictions {
		reason += lateEvictions
	}
	for _, t := range op.tasks {
		op.effects.Remaining = max(op.effects.Remaining, op.uncleared(t.source))
		if op.current(t.source.WorkerRef, source.Location).Lossy {
			reason = "the index has lost events, so the engine may no longer have them"
		}
	}
	if n := op.effects.Remaining; n > 0 {
		op.warnf("instance %q is still listed with %d of its chunks: %s", source.Instance, n, reason)
	}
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
		onlyMovedRemain := op.uncleared(t.source) <= int64(len(op.held(stream, op.marked(stream, registry.MarkMoved))))
		if onlyMovedRemain && op.isIndexCurrent(stream) {
			op.changeMarks(stream, registry.MarkCompressedPrompt, prompts, unmarked)
		}
	}
}

// keptByClear explains which chunks survive a clear of the source.
func (op *operation) keptByClear() string {
	if op.tasks[0].source.Plugin {
		return "LMCache keeps chunks that are pinned or in use"
	}
	return "LMCache keeps chunks that are pinned, in use, decompressed or moved"
}
