package diagnose

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// rankStartTime is how long after one rank another may start. An engine that serves has started all.
	rankStartTime = 2 * time.Minute
	// maxHeartbeatAge is less than the problem's normal time, so the remains of an engine that has exited raise none.
	maxHeartbeatAge = 45 * time.Second
)

// ReportMissingRanks calls add for each running engine with ranks that should have a worker, but are not registered.
// Only the plugin says which those are, since lmcache_worker_ids and models with MLA leave some out.
func ReportMissingRanks(collector *reports.Collector, engines []registry.InstanceInfo, now time.Time,
	add func(problem.Finding)) {
	for _, engine := range engines {
		for _, info := range engine.Workers {
			w, _ := collector.Worker(info)
			isRunning := now.Sub(time.UnixMicro(int64(info.LastHeartbeat))) <= maxHeartbeatAge
			// A rank adopts the chunks on its disk without waiting for the others.
			isServing := info.Stores && (w.Disk == nil || w.Disk.RecoveredChunks == 0)
			if len(w.Ranks) == 0 || !isRunning || !isServing && w.Uptime < rankStartTime {
				continue
			}
			missing := slices.DeleteFunc(slices.Clone(w.Ranks), func(rank int64) bool {
				return slices.ContainsFunc(engine.Workers, func(w registry.WorkerInfo) bool { return w.Worker == rank })
			})
			if len(missing) > 0 {
				add(problem.RanksMissing.Newf("it lacks %s, so commands reach only a part of each chunk, and lookups "+
					"can be wrong", formatRanks(missing)).Of(problem.Engine, engine.Instance))
			}
			break
		}
	}
}
