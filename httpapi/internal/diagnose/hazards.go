package diagnose

import (
	"slices"

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

// ReportHazards reports the known bugs of LMCache that affect an engine. nodeID is this replica, which may be the only
// one to have observed them.
func ReportHazards(reg *registry.Registry, engine registry.InstanceInfo, nodeID string, add func(problem.Finding)) {
	var reported []string
	report := func(f problem.Finding) {
		if f.Code != "" && !slices.Contains(reported, f.Code) { // The ranks hold the same chunks.
			reported = append(reported, f.Code)
			add(f.Of(problem.Engine, engine.Instance))
		}
	}
	for _, w := range engine.Workers {
		if w.CacheFailed && !w.Stores {
			report(problem.CacheNotStarted.New("LMCache has not started its storage, so nothing is cached").On(nodeID))
		}
		if w.AsksForPeers {
			report(problem.AsyncLoading.New("asynchronous loading is on, so vLLM can answer from another " +
				"request's KV cache").On(nodeID))
		}
		for _, set := range reg.Marks(w.WorkerRef) {
			if set.Kind == registry.MarkMoved {
				report(filledByMoves(w, set, reg.Capacity(set.Stream)))
			} else if holdsCompressed(reg, w, set) {
				report(problem.CompressedPrompts.New("compressed prompts are cached, and loading one crashes vLLM"))
			}
		}
	}
}

func holdsCompressed(reg *registry.Registry, w registry.WorkerInfo, set registry.MarkSetState) bool {
	if set.Kind == registry.MarkCompressedPrompt {
		return keysIn(w, set.Stream.Location) > 0
	}
	return slices.ContainsFunc(set.Marks, func(m registry.Mark) bool { return reg.Holds(set.Stream, m.Key) })
}

// minMovedChunks keeps a short prompt on a new engine from being reported.
const minMovedChunks = 16

// filledByMoves returns a finding if moved chunks take most of a worker's cache, and otherwise the zero value.
func filledByMoves(w registry.WorkerInfo, set registry.MarkSetState, capacity int64) problem.Finding {
	keys := keysIn(w, set.Stream.Location)
	moved := min(int64(len(set.Marks)), keys)
	if moved < minMovedChunks || 2*moved <= max(keys, capacity) {
		return problem.Finding{}
	}
	isFull := 10*min(keys, capacity) >= 9*max(keys, capacity)
	return problem.FilledByMoves.Newf("%d of the %d chunks in its CPU cache were moved, and cannot be evicted",
		moved, keys).NoticeIf(!isFull)
}

func keysIn(w registry.WorkerInfo, location string) int64 {
	for _, l := range w.Locations {
		if l.Location == location {
			return l.Keys
		}
	}
	return 0
}
