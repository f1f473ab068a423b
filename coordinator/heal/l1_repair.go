package heal

import (
	"context"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

const (
	// fastSampleInterval is the time between two GET /status requests of an L1 repair while a result is likely soon
	// (see fastSamplePeriod).
	fastSampleInterval = time.Second
	// slowSampleInterval is the time between two GET /status requests of an L1 repair when no result is likely soon, or
	// after repeated failures. The requests are expensive: the server visits all of its keys while it holds the lock of
	// its L1.
	slowSampleInterval = 5 * time.Second
	// fastSamplePeriod is how long an L1 repair requests GET /status every fastSampleInterval. The period begins
	// whenever the repair starts over, and again when the server's evictions first show that old unused keys are gone.
	fastSamplePeriod = time.Minute
	// maxReportWait is the longest time for which an L1 repair delays a GET /status request to an active server, to
	// wait for the server's next batch of cache events. The key count in the response is most useful right after a
	// batch, when few events are in flight.
	maxReportWait = time.Second
	// reportSettleTime is how long an L1 repair waits, before it requests GET /status, for the remaining batches of a
	// report (one request of the server with cache events) to be applied.
	reportSettleTime = 5 * time.Millisecond

	// maxTrackedKeys limits the keys that all L1 repairs together remember in order to infer the contents of L1. A
	// repair that finds the limit exceeded discards all that it has inferred, and waits until half of the limit is
	// free.
	maxTrackedKeys = 8 << 20
	// maxFailedSamples is the number of consecutive failed GET /status requests after which an L1 repair slows down to
	// slowSampleInterval. A repair that has no response yet then also discards its queued batches of cache events.
	maxFailedSamples = 3
)

// l1Repair repairs the index of one MP server's L1 after some of the server's cache events were lost (an event gap). It
// infers the resident keys from later events and from the key counts in GET /status, commits corrections, and closes
// the gap once it knows the resident keys exactly.
//
// Concurrency: the goroutine that calls run owns all fields.
type l1Repair struct {
	// l1Supervisor provides the resources that the L1 repairs of all servers share.
	*l1Supervisor
	// id is the ID of the MP server whose L1 index is being repaired.
	id string
	// feed queues the server's applied batches of cache events until the L1 repair processes them.
	feed *l1Feed

	// tracker infers the keys in the server's L1 from the cache events and GET /status responses since the latest event
	// loss. It is nil before the first status request, after the index is complete again, and while the trackers of all
	// repairs together hold too many keys.
	tracker *l1Tracker
	// stream is the state of the server's event stream (its numbered batches of cache events) after the last batch that
	// the L1 repair has taken from its queue. A correction applies only if the stream is still at this position.
	stream directory.StreamState
	// accountedKeys is the number of keys that this repair has added to l1Supervisor.trackedKeys. That counter is the
	// total of the keys that all L1 repairs keep in memory.
	accountedKeys int64

	// fastSamplingUntil is the time until which the L1 repair requests GET /status every fastSampleInterval instead of
	// every slowSampleInterval, unless the requests keep failing.
	fastSamplingUntil time.Time
	// sawPartialTurnover is true once the repair has inferred that L1 has evicted every key that has no read lock and
	// was not used since the repair last started over. It ensures that this inference extends fastSamplingUntil only
	// once.
	sawPartialTurnover bool
	// failedSamples is the number of consecutive failed GET /status requests of this L1 repair.
	failedSamples int
}

// run repairs the index of one MP server's L1 by calling sampleAndCorrect periodically, until the server has no event
// gap, the server is no longer registered, or ctx ends. It logs errors and retries. If it has closed the gap on the
// assumption that the server was idle, it waits for the server's next batch of cache events, and reopens the gap if
// that batch was delayed. On return, it releases the keys that it remembered.
//
// An event gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Repair) run(ctx context.Context) {
	defer r.discardTracker()
	started := time.Now()
	for ctx.Err() == nil {
		server, registered := r.directory.Server(r.id)
		stream, _ := r.directory.StreamState(r.id)
		if !registered || !stream.Gap {
			return
		}
		inference, closed, err := r.sampleAndCorrect(ctx, server)
		if closed {
			r.opts.Logger.Info("repaired the index of an MP server's L1 after an event gap",
				"server", r.id,
				"keys", r.directory.Chunks().L1Keys(r.id),
				"took", time.Since(started).Round(time.Second))
			r.discardTracker()
			r.reopenIfReportsWereDelayed(ctx, inference.idleSample)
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

// sampleAndCorrect runs one iteration of the repair of an MP server's L1 index. It requests the server's GET /status,
// infers the resident keys, and corrects the index as far as the inference allows. If only a superset of the resident
// keys is known, it also verifies keys with prefetch requests, unless Options.NoPrefetch is set. It returns the
// inference, and whether the event gap was closed.
//
// If all trackers together exceed maxTrackedKeys, it discards its tracker and the queued batches of cache events
// instead, and does so until half of the limit is free. Otherwise it creates a tracker if there is none. When the
// evictions first show that old unused keys are gone, it extends fastSamplingUntil, the period of frequent status
// requests.
//
// The tracker is the state from which the repair infers the server's resident keys. An event gap is the mark that some
// of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Repair) sampleAndCorrect(ctx context.Context,
	server directory.Server) (c residencyInference, closed bool, err error) {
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

	c = r.inferResidentKeys()
	if !r.sawPartialTurnover && r.tracker.keys.unlockedEvictedBefore > 0 {
		r.sawPartialTurnover = true
		r.fastSamplingUntil = time.Now().Add(fastSamplePeriod)
	}
	if c.kind != inferredSuperset && c.kind != inferredExactSet {
		return c, false, nil
	}
	c, closed, err = r.correctIndex(ctx, c)
	if err == nil && c.kind == inferredSuperset && !r.opts.NoPrefetch {
		err = r.probeSurvivors(ctx, server, c)
	}
	return c, closed, err
}

// sampleStatus requests the server's GET /status, and passes the response and the queued batches of cache events to the
// tracker in the order of their arrival. It drops the response if events were lost or the server re-registered in the
// meantime, and the tracker then starts over. The tracker is the state from which the repair infers the keys in the
// server's L1.
//
// It returns the error of a failed request, and counts it in failedSamples, which a success resets. After a failure, it
// still passes the queued batches to a tracker that has an earlier response. Without such a response, it discards them
// from the maxFailedSamples-th consecutive failure on.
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
			r.applyQueuedBatches()
		}
		return err
	}
	r.failedSamples = 0

	update, ok := r.feed.takeUnlessInterruptedSince(sample.requested)
	if !ok {
		return nil // The sample may predate the lost events.
	}
	r.advanceStream(update)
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

// advanceStream sets r.stream to the position in the server's sequence of cache events after the batches of update. If
// events were lost before those batches or the server re-registered, it replaces the tracker with an empty one. The
// caller passes the batches to the tracker.
//
// The tracker is the state from which the repair infers the keys in the server's L1.
func (r *l1Repair) advanceStream(update feedUpdate) {
	if update.interrupted {
		r.restartTracker()
	}
	r.stream = update.stream
}

// applyQueuedBatches takes the server's queued batches of cache events and passes them to the tracker, which is
// restarted first if events were lost. The batches are dropped if the tracker has no GET /status response yet. It also
// advances r.stream, and updates this repair's share of l1Supervisor.trackedKeys, the keys that all repairs keep in
// memory.
//
// The tracker is the state from which the repair infers the keys in the server's L1.
// A new registration of the server restarts the tracker too.
func (r *l1Repair) applyQueuedBatches() {
	update := r.feed.take()
	r.advanceStream(update)
	if r.tracker.hasSample() {
		r.tracker.addBatches(update.batches)
	}
	r.setAccountedKeys(r.tracker.keys.size())
}

// inferResidentKeys returns what the server's cache events and GET /status responses so far show about the keys in its
// L1. If the key counts contradict the events, it discards that evidence, so that the repair starts over. It updates
// this repair's share of l1Supervisor.trackedKeys, the keys that all repairs keep in memory.
func (r *l1Repair) inferResidentKeys() residencyInference {
	inference := r.tracker.inferResidentKeys()
	if inference.kind == inferredContradiction {
		r.opts.Logger.Debug("the key count of an MP server contradicts its cache events; restarting the L1 repair",
			"server", r.id)
		r.restartTracker()
	}
	r.setAccountedKeys(r.tracker.keys.size())
	return inference
}

// restartTracker replaces the tracker, from which the repair infers the keys in the server's L1, with an empty one.
// This discards all cache events and GET /status responses so far, and releases the tracker's share of
// l1Supervisor.trackedKeys, the keys that all repairs keep in memory. It also clears sawPartialTurnover. For the next
// fastSamplePeriod, the status is requested every fastSampleInterval.
func (r *l1Repair) restartTracker() {
	r.tracker = newL1Tracker()
	r.setAccountedKeys(0)
	r.sawPartialTurnover = false
	r.fastSamplingUntil = time.Now().Add(fastSamplePeriod)
}

// discardTracker sets the tracker to nil, and subtracts its keys from l1Supervisor.trackedKeys, the keys that all L1
// repairs keep in memory.
//
// The tracker is the state from which the repair infers the keys in the server's L1.
func (r *l1Repair) discardTracker() {
	r.tracker = nil
	r.setAccountedKeys(0)
}

// setAccountedKeys sets the number of keys that this repair contributes to l1Supervisor.trackedKeys, and adjusts that
// total by the difference. The total counts the keys that all L1 repairs keep in memory, and maxTrackedKeys limits it.
func (r *l1Repair) setAccountedKeys(keys int64) {
	r.trackedKeys.Add(keys - r.accountedKeys)
	r.accountedKeys = keys
}

// waitForNextStep waits until the L1 repair's next GET /status request is due. It sleeps for fastSampleInterval before
// fastSamplingUntil, unless maxFailedSamples requests in a row have failed, and otherwise for slowSampleInterval. If
// the server has sent cache events since the previous wait, it then waits up to maxReportWait for the next ones, and
// for reportSettleTime more, so that few events are in flight during the request. It returns false if ctx ended.
func (r *l1Repair) waitForNextStep(ctx context.Context) bool {
	interval := slowSampleInterval
	if time.Now().Before(r.fastSamplingUntil) && r.failedSamples < maxFailedSamples {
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

// waitForBatch waits until a batch of the server's cache events is queued for the L1 repair, the timeout has passed, or
// ctx has ended. It consumes the queue's signal, which may stem from an earlier batch, but takes no batch.
func (r *l1Repair) waitForBatch(ctx context.Context, timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-r.feed.arrived:
	case <-timer.C:
	case <-ctx.Done():
	}
}
