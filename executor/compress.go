package executor

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvctrl/kvctrl/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// LMCache can neither serve nor transfer a compressed chunk. Loading one stops vLLM, and a transfer delivers the data
// of another prompt. Cache events do not tell such chunks from others, so the executor marks them in the registry.

// compress marks the prompt's chunks before it sends the command, so that the marks stay if the outcome is unknown.
// Afterward, it removes them from the chunks that were certainly not compressed.
func (op *operation) compress(ctx context.Context) registry.EventFinish {
	c := op.command
	kind, keys := registry.MarkCompressed, op.chunks.keys
	if !op.chunks.known() {
		kind, keys = registry.MarkCompressedPrompt, []registry.Key{c.promptKey()}
	}
	for _, t := range op.tasks {
		op.changeMarks(streamOf(t.source, c.Source.Location), kind, keys, registry.EvictionsPerCompression)
	}
	op.addCaveats()
	if err := op.recordEffects(); err != nil {
		op.effects.Warnings = nil
		return failure(CauseUnsent,
			fmt.Sprintf("compress: nothing was sent, because its chunks cannot be recorded: %v", err))
	}

	results := op.sendAll(ctx, op.tasks)
	for i, result := range results {
		unchanged := keys
		switch {
		case !mayHaveCompressed(result):
		case result.cause == "" && op.chunks.known():
			unchanged = keys[min(int((result.NumTokens-1)/op.chunks.size)+1, len(keys)):]
		default:
			continue
		}
		stream := streamOf(op.tasks[i].source, c.Source.Location)
		op.changeMarks(stream, kind, unchanged, -registry.EvictionsPerCompression)
	}
	switch {
	case !slices.ContainsFunc(results, mayHaveCompressed):
		op.effects.Warnings = nil
	case op.registry().Level() < registry.Level8:
		op.warnf("a move or P2P read of this prompt would deliver another prompt's data, which kvctrl cannot " +
			"prevent below format level 8")
	case !op.chunks.known():
		op.warnf("the prompt was not in the index, so until you decompress it, the instance is excluded from P2P " +
			"reads, and from moves of prompts that begin with the same tokens")
	}
	return finishOf(c, results)
}

// mayHaveCompressed reports whether a worker may have compressed chunks. LMCache compresses all of them before it
// replaces the first, so an error means that it has not.
func mayHaveCompressed(r workerResult) bool {
	return r.NumTokens > 0 || r.cause == CauseTimeout || r.cause == CauseBadAnswer
}

// decompress sends the command, and removes the marks of the chunks that each rank has decompressed.
func (op *operation) decompress(ctx context.Context) registry.EventFinish {
	c := op.command
	results := op.sendAll(ctx, op.tasks)
	lagCtx, cancel := context.WithTimeout(ctx, eventLag)
	defer cancel()
	isIncomplete := false
	for i, result := range results {
		if result.NumTokens == 0 {
			continue
		}
		stream, keys := streamOf(op.tasks[i].source, c.Source.Location), op.chunks.within(result.NumTokens)
		// The evictions of the compressed chunks end their marks. If they arrived later, they would count toward the
		// marks of the next compression.
		awaitIndex(lagCtx, eventLag, func() bool {
			return !op.anyMarked(stream, registry.MarkCompressed, keys) && op.prefixChunks(stream) >= len(keys)
		})
		op.changeMarks(stream, registry.MarkCompressed, keys, 0)
		prompt := []registry.Key{c.promptKey()}
		if int64(len(c.tokens()))-result.NumTokens < lmcache.DefaultChunkSize {
			op.changeMarks(stream, registry.MarkCompressedPrompt, prompt, 0)
		} else if op.anyMarked(stream, registry.MarkCompressedPrompt, prompt) {
			isIncomplete = true
		}
		if op.anyMarked(stream, registry.MarkCompressed, op.held(stream, op.chunks.keys[len(keys):])) {
			isIncomplete = true
		}
	}
	if slices.ContainsFunc(results, func(r workerResult) bool { return r.NumTokens > 0 }) {
		op.addCaveats()
	}
	if isIncomplete {
		op.warnf("LMCache stopped at a missing chunk, so the rest of the prompt may still be compressed; clear "+
			"instance %q to remove it", c.Source.Instance)
	}
	return finishOf(c, results)
}

// refuseCompressed returns a *PlanError for a move of a prompt that may be compressed on either side. A destination
// would keep its compressed chunks in place of the source's.
func (op *operation) refuseCompressed() error {
	if op.command.Kind != registry.CommandMove {
		return nil
	}
	for _, t := range op.tasks {
		for _, w := range []registry.WorkerInfo{t.source, t.partner} {
			if op.mayBeCompressedOn(w) {
				return planErrorf(string(CauseCompressed), "instance %q may hold chunks of this prompt in compressed "+
					"form, which LMCache cannot transfer or serve: clear or restart that engine, and have the source "+
					"compute the prompt again. After decompress, the engine can serve it, but still not send it",
					w.Instance)
			}
		}
	}
	return nil
}

// mayBeCompressedOn reports whether a worker may hold a compressed chunk of the command's prompt.
func (op *operation) mayBeCompressedOn(w registry.WorkerInfo) bool {
	reg, head := op.registry(), op.command.head()
	for _, set := range reg.Marks(w.WorkerRef) {
		if set.Kind == registry.MarkMoved {
			continue
		}
		byKey := set.Kind == registry.MarkCompressed && op.findChunks(op.command.Source.Instance)
		inPrompt, lossy := setOf(op.chunks.keys), locationOf(w, set.Stream.Location).Lossy
		for _, m := range set.Marks {
			switch {
			case !byKey && m.Head == head:
				return true
			case byKey && inPrompt[m.Key]:
				// After an unknown outcome, chunks that the worker never had are marked too.
				wasReplaced := m.Evictions%registry.EvictionsPerCompression != 0
				if wasReplaced || lossy || reg.Holds(set.Stream, m.Key) {
					return true
				}
			}
		}
	}
	return false
}
