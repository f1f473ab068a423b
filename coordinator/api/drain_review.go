package api

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/registry"
)

// reviewScan holds the reviews of all drained servers, from one scan of the placement table. It is immutable.
type reviewScan struct {
	drains    map[string]string // server ID -> operation ID of its drain
	byServer  map[string]jobs.DrainReview
	startedAt time.Time
}

// reviewCache computes the reviews of drained servers. Like a footprint, a scan is cached for about 100 times its
// cost.
//
// Concurrency: get and getCurrent may be called from any goroutine.
type reviewCache struct {
	opts *Options
	// operation looks up the record of a drain.
	operation func(id string) (registry.Event, bool)

	scanning sync.Mutex
	last     atomic.Pointer[reviewScan]
}

// maxVerdictAge is the age of the oldest scan from which a drained server may be declared safe to stop.
const maxVerdictAge = time.Second

// get returns the review of each server whose drain has finished. The map must not be modified.
func (c *reviewCache) get(ctx context.Context) map[string]jobs.DrainReview {
	return c.lookUp(ctx, false)
}

// getCurrent is like get, but uses no scan that is older than maxVerdictAge, however large the table is.
func (c *reviewCache) getCurrent(ctx context.Context) map[string]jobs.DrainReview {
	return c.lookUp(ctx, true)
}

// lookUp returns the reviews from the cache or from a new scan. If mustBeCurrent is true, it uses no scan that is older
// than maxVerdictAge.
func (c *reviewCache) lookUp(ctx context.Context, mustBeCurrent bool) map[string]jobs.DrainReview {
	dir := c.opts.Directory
	drains := map[string]string{}
	for _, id := range dir.MarkedServers() {
		if mark := dir.CopyMark(id); mark.Drain && mark.Ended {
			drains[id] = mark.Event
		}
	}
	if len(drains) == 0 || c.opts.Commander == nil {
		return nil
	}
	requestedAt := time.Now()
	ttl := time.Duration(float64(dir.Chunks().Bytes()) / tableBytesPerCacheSecond * float64(time.Second))
	if mustBeCurrent {
		ttl = min(ttl, maxVerdictAge)
	}
	last := c.last.Load()
	sameDrains := last != nil && maps.Equal(last.drains, drains)
	if sameDrains && requestedAt.Sub(last.startedAt) < ttl {
		return last.byServer
	}

	mayUseExpired := sameDrains && !mustBeCurrent
	if !mayUseExpired {
		c.scanning.Lock()
	} else if !c.scanning.TryLock() {
		return last.byServer // The whole fleet polls GET /instances, and should not queue behind a scan.
	}
	defer c.scanning.Unlock()

	// Another request may have completed a scan in the meantime.
	if newer := c.last.Load(); newer != last && maps.Equal(newer.drains, drains) {
		if !mustBeCurrent || requestedAt.Sub(newer.startedAt) < maxVerdictAge {
			return newer.byServer
		}
	}
	scan := &reviewScan{drains: drains, startedAt: time.Now()}
	scan.byServer = c.scan(ctx, drains)
	c.last.Store(scan)
	return scan.byServer
}

// scan reviews the drains with the given operation IDs.
func (c *reviewCache) scan(ctx context.Context, eventIDs map[string]string) map[string]jobs.DrainReview {
	var drains []directory.Job
	for _, eventID := range eventIDs {
		if job, isJob := c.opts.Directory.Job(eventID); isJob {
			drains = append(drains, job)
		} else if operation, known := c.operation(eventID); known {
			drains = append(drains, c.level3Job(ctx, &operation))
		}
	}
	return jobs.ReviewDrains(c.opts.Directory, drains, registry.Micros(c.opts.Now().UnixMicro()))
}

// level3Job converts the operation that format level 3 has stored for a finished drain.
func (c *reviewCache) level3Job(ctx context.Context, operation *registry.Event) directory.Job {
	id := operation.Source.Instance
	result := c.opts.Commander.CopyProgress(ctx, operation)
	job := directory.Job{Created: operation.Created, Server: directory.ServerProcess{ID: id}}
	job.Copy.WindowSeconds = c.opts.Directory.CopyMark(id).Window
	job.CopyProgress.LeftBytes = result.Left
	for _, unsaved := range result.Unsaved {
		job.CopyProgress.Unsaved = append(job.CopyProgress.Unsaved, directory.UnsavedChunks(unsaved))
	}
	return job
}
