package heal

import (
	"context"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// A repair samples the server's status every fastSampleInterval for fastSamplePeriod after it has started or seen
	// the first turnover, and otherwise every slowSampleInterval. Samples are expensive: the server visits all of its
	// keys while it holds the lock of its L1.
	fastSampleInterval = time.Second
	slowSampleInterval = 5 * time.Second
	fastSamplePeriod   = time.Minute
	// A sample is most useful right after a report, when few events are in flight. A repair waits up to maxReportWait
	// for the first batch of a report, and reportSettleTime for the other batches.
	maxReportWait    = time.Second
	reportSettleTime = 5 * time.Millisecond

	// maxTrackedKeys limits the memory of all trackers together. A repair that finds the limit exceeded
	// discards its tracker, and waits until half of the limit is free.
	maxTrackedKeys = 8 << 20
	// maxFailedSamples is how often the first status request may fail before the waiting batches are discarded.
	maxFailedSamples = 3
)

// l1Repair repairs the L1 index of one server.
//
// Concurrency: the goroutine that calls run owns all fields.
type l1Repair struct {
	*l1Supervisor
	id   string
	feed *l1Feed

	// tracker is nil while the repair waits for memory.
	tracker *l1Tracker
	// stream is the position up to which the tracker has seen the stream.
	stream directory.StreamState
	// accountedKeys is the tracker's share of l1Repairs.trackedKeys.
	accountedKeys int64

	fastUntil     time.Time
	sawTurnover   bool
	failedSamples int
}

// run works until the gap is closed, the server is gone, or ctx ends.
func (r *l1Repair) run(ctx context.Context) {
	defer r.discardTracker()
	started := time.Now()
	for ctx.Err() == nil {
		server, registered := r.directory.Server(r.id)
		stream, _ := r.directory.StreamState(r.id)
		if !registered || !stream.Gap {
			return
		}
		conclusion, closed, err := r.step(ctx, server)
		if closed {
			r.opts.Logger.Info("repaired the index of an MP server's L1 after an event gap",
				"server", r.id,
				"keys", r.directory.Chunks().L1Keys(r.id),
				"took", time.Since(started).Round(time.Second))
			r.discardTracker()
			r.reopenIfReportsWereDelayed(ctx, conclusion.idleSample)
			started = time.Now()
			continue // The server may have a new gap already.
		}
		if err != nil && ctx.Err() == nil {
			r.warnings.Log(r.opts.Logger.Warn, "l1",
				"cannot repair the index of an MP server's L1 after an event gap; will retry",
				"server", r.id, "error", err)
		}
		if !r.waitForNextStep(ctx) {
			return
		}
	}
}

// step collects new evidence and acts on it. closed is true if the gap has been closed.
func (r *l1Repair) step(ctx context.Context, server directory.Server) (c l1Conclusion, closed bool, err error) {
	if r.trackedKeys.Load() > maxTrackedKeys {
		r.discardTracker()
	}
	if r.tracker == nil {
		if r.trackedKeys.Load() > maxTrackedKeys/2 {
			r.feed.take()
			return c, false, nil
		}
		r.restartTracker()
	}
	if err := r.sampleStatus(ctx, server); err != nil {
		return c, false, fmt.Errorf("cannot get the server's status: %w", err)
	}

	c = r.conclude()
	if !r.sawTurnover && r.tracker.keys.evictedBefore > 0 {
		r.sawTurnover = true
		r.fastUntil = time.Now().Add(fastSamplePeriod)
	}
	if c.finding != findingSuperset && c.finding != findingExact {
		return c, false, nil
	}
	c, closed, err = r.correctIndex(ctx, c)
	if err == nil && c.finding == findingSuperset && !r.opts.NoPrefetch {
		err = r.probeSurvivors(ctx, server, c)
	}
	return c, closed, err
}

// sampleStatus requests the server's status, and passes the sample and the waiting batches to the tracker.
func (r *l1Repair) sampleStatus(ctx context.Context, server directory.Server) error {
	r.feed.refresh(r.directory, r.id)
	var sample statusSample
	err := r.withRequestSlot(ctx, func() (err error) {
		sample.requested = time.Now()
		sample.L1Census, err = r.opts.L1Servers.CountL1(ctx, server)
		sample.received = time.Now()
		return err
	})
	if err != nil {
		r.failedSamples++
		if r.tracker.hasSample() || r.failedSamples >= maxFailedSamples {
			r.catchUp()
		}
		return err
	}
	r.failedSamples = 0

	update, ok := r.feed.takeUnlessInterruptedSince(sample.requested)
	if !ok {
		return nil // The sample may predate the lost events.
	}
	r.beginUpdate(update)
	if update.stream.RegistrationID != server.Lease {
		r.restartTracker() // The sample may be from another server at the previous address.
		return nil
	}
	earlier := 0
	for earlier < len(update.batches) && !update.batches[earlier].appliedAt.After(sample.requested) {
		earlier++
	}
	r.tracker.addSample(sample, update.batches[:earlier])
	r.tracker.addBatches(update.batches[earlier:])
	return nil
}

// beginUpdate moves to the position of an update, and restarts the tracker if events were lost.
func (r *l1Repair) beginUpdate(update feedUpdate) {
	if update.interrupted {
		r.restartTracker()
	}
	r.stream = update.stream
}

// catchUp passes the waiting batches to the tracker. A tracker without a status sample skips them.
func (r *l1Repair) catchUp() {
	update := r.feed.take()
	r.beginUpdate(update)
	if r.tracker.hasSample() {
		r.tracker.addBatches(update.batches)
	}
	r.accountKeys(r.tracker.keys.size())
}

// conclude evaluates the evidence, and starts over if the evidence contradicts itself.
func (r *l1Repair) conclude() l1Conclusion {
	conclusion := r.tracker.conclude()
	if conclusion.finding == findingInconsistent {
		r.opts.Logger.Debug("the key count of an MP server contradicts its cache events; restarting the L1 repair",
			"server", r.id)
		r.restartTracker()
	}
	r.accountKeys(r.tracker.keys.size())
	return conclusion
}

func (r *l1Repair) restartTracker() {
	r.tracker = newL1Tracker()
	r.accountKeys(0)
	r.sawTurnover = false
	r.fastUntil = time.Now().Add(fastSamplePeriod)
}

func (r *l1Repair) discardTracker() {
	r.tracker = nil
	r.accountKeys(0)
}

// accountKeys sets this repair's share of l1Repairs.trackedKeys.
func (r *l1Repair) accountKeys(keys int64) {
	r.trackedKeys.Add(keys - r.accountedKeys)
	r.accountedKeys = keys
}

// waitForNextStep waits for the sampling interval, and then briefly for a report. It returns false if ctx ended.
func (r *l1Repair) waitForNextStep(ctx context.Context) bool {
	interval := slowSampleInterval
	if time.Now().Before(r.fastUntil) && r.failedSamples < maxFailedSamples {
		interval = fastSampleInterval
	}
	if !backoff.Sleep(ctx, interval) {
		return false
	}
	select {
	case <-r.feed.arrived: // The server is active, so wait for its next report.
	default:
		return true
	}
	r.waitForBatch(ctx, maxReportWait)
	return backoff.Sleep(ctx, reportSettleTime)
}

// waitForBatch waits until the feed signals a batch, the timeout has passed, or ctx has ended.
func (r *l1Repair) waitForBatch(ctx context.Context, timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-r.feed.arrived:
	case <-timer.C:
	case <-ctx.Done():
	}
}
