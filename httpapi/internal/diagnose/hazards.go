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
		if w.Plugin {
			continue
		}
		report(filledByMoves(reg, w))
		for _, set := range reg.Marks(w.WorkerRef) {
			if set.Kind != registry.MarkMoved && holdsCompressed(reg, w, set) {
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

// filledByMoves returns a finding if moves have taken most of a worker's CPU cache, and otherwise the zero value. While
// the size of the cache is unknown, that is only a notice.
func filledByMoves(reg *registry.Registry, w registry.WorkerInfo) problem.Finding {
	cpu := registry.StreamRef{WorkerRef: w.WorkerRef, Location: registry.CPULocation}
	lost, capacity := reg.LostToMoves(cpu), reg.Capacity(cpu)
	size := max(capacity, keysIn(w, cpu.Location))
	if 2*lost <= size || capacity == 0 && lost < minMovedChunks {
		return problem.Finding{}
	}
	return problem.FilledByMoves.Newf("moves have taken the memory of %d of the %d chunks in its CPU cache",
		lost, size).NoticeIf(capacity == 0)
}

func keysIn(w registry.WorkerInfo, location string) int64 {
	for _, l := range w.Locations {
		if l.Location == location {
			return l.Keys
		}
	}
	return 0
}
