package registry

import "github.com/kvctrl/kvctrl/internal/telemetry/limits"

// LimitUsage returns the usage of the limits on workers, operations and marks. For a limit per engine or per worker,
// it returns the highest usage.
func (r *Registry) LimitUsage() []limits.Usage {
	r.mu.RLock()
	defer r.mu.RUnlock()
	var ranks, locations int
	for _, instance := range r.byID {
		ranks = max(ranks, len(instance.workers))
	}
	for _, w := range r.workers {
		locations = max(locations, len(w.Streams))
	}
	fleet := limits.Group{Effect: "new workers cannot register",
		Advice: "remove departed engines with kvctrld forget, or split the fleet between two clusters"}
	engine := limits.Group{Effect: "its new workers cannot register",
		Advice: "give each engine its own lmcache_instance_id"}
	worker := limits.Group{Effect: "its events for new locations are rejected",
		Advice: "kvctrld instances lists the locations; restart the worker's engine with fewer storage backends"}
	ops := limits.Group{Effect: "new operations are rejected",
		Advice: "start fewer at a time; kvctrld events --status running lists them"}
	compressions := limits.Group{Effect: "compress is rejected",
		Advice: "decompress or clear some prompts, or remove departed engines with kvctrld forget"}
	moves := limits.Group{Effect: "a move that does not fit may no longer be refused",
		Advice: "install the engine plugin kvctrl-lmcache, or restart the engines that took part in moves"}
	pins := limits.Group{Effect: "status may no longer report pins that fill a cache",
		Advice: "install the engine plugin kvctrl-lmcache, or restart the engines that hold pins"}
	compressed, _ := r.markUsage(MarkCompressed)
	moved, _ := r.markUsage(MarkMoved)
	pinned, _ := r.markUsage(MarkPinned)
	return []limits.Usage{
		fleet.Usage("workers", "in-process workers", int64(len(r.workers)), int64(r.opts.MaxWorkers)),
		engine.Usage("workers_per_engine", "workers of one engine", int64(ranks), int64(r.opts.MaxRanks)),
		worker.Usage("locations_per_worker", "locations of one worker", int64(locations), int64(r.opts.MaxLocations)),
		ops.Usage("open_operations", "open operations", int64(r.events.openCount()), int64(r.opts.MaxOpenEvents)),
		compressions.Usage("compressed_chunks", "compressed chunks", int64(compressed), maxMarks),
		moves.Usage("moved_chunks", "moved chunks", int64(moved), maxMarks),
		pins.Usage("pinned_chunks", "chunks that are pinned permanently", int64(pinned), maxMarks),
	}
}
