package repair

import (
	"context"
	"maps"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/disks"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// trackDisks runs a disks.Tracker until ctx ends.
func (h *Repairer) trackDisks(ctx context.Context) {
	tracker := disks.NewTracker(h.opts.Directory, h.opts.Logger)
	for backoff.Sleep(ctx, disks.Interval) {
		entries, ask := tracker.Step(time.Now(), h.opts.Clock.Now())
		for _, entry := range entries {
			if _, err := h.commit(ctx, entry); err != nil && ctx.Err() == nil {
				h.warnings.Log(h.opts.Logger.Warn, "disks", "cannot record the stores of MP servers; will retry",
					"error", err)
			}
		}
		paths := make([]map[string][]string, len(ask))
		errs := make([]error, len(ask))
		var requests panics.Group
		for i, server := range ask {
			requests.Go(func() { paths[i], errs[i] = h.locateAdapters(ctx, server) })
		}
		requests.Wait()
		for i, server := range ask {
			tracker.Answered(time.Now(), server, paths[i], errs[i])
		}
	}
}

// locateAdapters returns the location of each of a server's L2 adapters, by type. It is empty if the adapter has none.
func (h *Repairer) locateAdapters(ctx context.Context, server directory.Server) (map[string][]string, error) {
	ctx, cancel := context.WithTimeout(ctx, client.DefaultDeadline)
	defer cancel()
	reported, err := h.opts.Servers.DiskPaths(ctx, server)
	if err != nil {
		return nil, err
	}
	types, err := h.opts.Servers.Adapters(ctx, server)
	if err != nil && !client.IsRejection(err, "") { // Older servers do not have this endpoint.
		return nil, err
	}
	locations := map[string][]string{}
	counts := map[string]int{}
	maps.Copy(locations, reported)
	for _, adapterType := range types {
		counts[adapterType]++
		if counts[adapterType] > len(locations[adapterType]) {
			locations[adapterType] = append(locations[adapterType], "")
		}
	}
	return locations, nil
}
