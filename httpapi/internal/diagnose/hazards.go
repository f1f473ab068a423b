package diagnose

import (
	"cmp"
	"maps"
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
		if w.AsksForPeers {
			report(problem.AsyncLoading.New("asynchronous loading is on, so vLLM can answer from another " +
				"request's KV cache").On(nodeID))
		}
		report(filledCache(reg, w))
		if w.Plugin {
			continue
		}
		for _, set := range reg.Marks(w.WorkerRef) {
			if set.Kind.IsCompression() && holdsCompressed(reg, w, set) {
				report(problem.CompressedPrompts.New("compressed prompts are cached, and loading one crashes vLLM"))
			}
		}
	}
}

// ReportCacheFailures calls add for each engine that caches nothing. Only the leader checks for that, and only rank 0.
func ReportCacheFailures(reg *registry.Registry, add func(problem.Finding)) {
	failures := reg.CacheFailures()
	byInstance := func(a, b registry.WorkerRef) int { return cmp.Compare(a.Instance, b.Instance) }
	for _, ref := range slices.SortedFunc(maps.Keys(failures), byInstance) {
		reason := failures[ref]
		if reason == "" {
			if w, ok := reg.Worker(ref); !ok || w.Stores { // The cache has started since the check.
				continue
			}
			reason = "LMCache has not started its storage, so nothing is cached"
		}
		add(problem.CacheNotStarted.New(reason).Of(problem.Engine, ref.Instance))
	}
}

func holdsCompressed(reg *registry.Registry, w registry.WorkerInfo, set registry.MarkSetState) bool {
	if set.Kind == registry.MarkCompressedPrompt {
		return keysIn(w, set.Stream.Location) > 0
	}
	return slices.ContainsFunc(set.Marks, func(m registry.Mark) bool { return reg.Holds(set.Stream, m.Key) })
}

// minLostChunks keeps a short prompt on a new engine from being reported.
const minLostChunks = 16

// filledCache returns a finding if moves and pins have taken most of a worker's CPU cache permanently, and otherwise
// the zero value. While the size of the cache is unknown, that is only a notice.
func filledCache(reg *registry.Registry, w registry.WorkerInfo) problem.Finding {
	cpu := registry.StreamRef{WorkerRef: w.WorkerRef, Location: registry.CPULocation}
	var moved, pinned int64
	if !w.Plugin {
		moved = reg.LostToMoves(cpu)
	}
	if !w.HasSupportedPlugin() {
		pinned = reg.LostToPins(cpu)
	}
	if moved+pinned == 0 {
		return problem.Finding{}
	}
	capacity := reg.Capacity(cpu)
	size := max(capacity, keysIn(w, cpu.Location))
	lost := min(moved+pinned, size)
	isTooFewToJudge := capacity == 0 && lost < minLostChunks
	if 2*lost <= size || isTooFewToJudge {
		return problem.Finding{}
	}
	kind, cause := problem.FilledByMoves, "moves"
	if pinned > moved {
		kind, cause = problem.FilledByPins, "pins"
	}
	if moved > 0 && pinned > 0 {
		cause = "moves and pins"
	}
	return kind.Newf("%s have taken the memory of %d of the %d chunks in its CPU cache",
		cause, lost, size).NoticeIf(capacity == 0)
}

func keysIn(w registry.WorkerInfo, location string) int64 {
	for _, l := range w.Locations {
		if l.Location == location {
			return l.Keys
		}
	}
	return 0
}
