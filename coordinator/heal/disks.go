package heal

import (
	"context"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/disks"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/syncutil/clustertime"
)

// pathLister asks an MP server for the directories of its disks. *servers.Client implements it. If Options.Servers does
// not, disks are not tracked.
type pathLister interface {
	DiskPaths(ctx context.Context, server directory.Server) (map[string][]string, error)
}

// trackDisks runs a disks.Tracker until ctx ends.
func (h *Healer) trackDisks(ctx context.Context, lister pathLister) {
	tracker := disks.NewTracker(h.opts.Directory, h.opts.Logger)
	for backoff.Sleep(ctx, disks.Interval) {
		changes, ask := tracker.Step(time.Now(), clustertime.Of(h.opts.Log).Now())
		if len(changes) > 0 {
			if _, err := h.commit(ctx, coordinator.EncodeDiskChanges(changes)); err != nil && ctx.Err() == nil {
				h.warnings.Log(h.opts.Logger.Warn, "disks", "cannot record the disks of MP servers; will retry",
					"error", err)
			}
		}
		paths := make([]map[string][]string, len(ask))
		errs := make([]error, len(ask))
		var requests sync.WaitGroup
		for i, server := range ask {
			requests.Go(func() { paths[i], errs[i] = lister.DiskPaths(ctx, server) })
		}
		requests.Wait()
		for i, server := range ask {
			tracker.Answered(time.Now(), server, paths[i], errs[i])
		}
	}
}
