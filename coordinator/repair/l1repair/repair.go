package l1repair

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

const (
	// A repair samples every fastSampleInterval while a result is likely soon: for fastSamplePeriod after tracking has
	// begun, and again after the first partial turnover. Samples are expensive for the server.
	fastSampleInterval = time.Second
	slowSampleInterval = 5 * time.Second
	fastSamplePeriod   = time.Minute
	// A server that responds slowly or times out gets a pause of sampleRestFactor times its response time, but at most
	// maxSampleInterval.
	sampleRestFactor  = 10
	maxSampleInterval = 20 * time.Second
	// maxReportWait is how long a sample of an active server waits for the next report. Right after a report, few
	// events are in flight, so the count says most.
	maxReportWait = time.Second
	// maxFailedSamples is the number of consecutive failed samples after which a repair slows down.
	maxFailedSamples = 3

	// maxTrackedKeys limits the keys in all trackers. A repair that finds it exceeded discards its tracker, and waits
	// until half of the limit is free.
	maxTrackedKeys = 8 << 20
)

// repair corrects the index of one server.
type repair struct {
	*planner
	id   string
	feed *feed // the server's batches that the tracker has not seen yet

	// tracker is nil before the first iteration, after the gap is closed, and while maxTrackedKeys is exceeded.
	tracker *tracker
	// stream is the state after the last batch taken from the feed. A correction applies only at this position.
	stream directory.StreamState
	// accountedKeys is this repair's share of planner.trackedKeys.
	accountedKeys int64
	drops         dropCounter

	fastSamplingUntil  time.Time
	sawPartialTurnover bool
	sampleTime         time.Duration // the response time of the latest sample, and of the scrapes after it
	failedSamples      int           // in a row
	entry              chunks.Entry  // scratch space
}

// run iterates until the server has no gap or is no longer registered.
func (r *repair) run(t *plan.Task) {
	defer r.discardTracker()
	began := r.Now()
	for !r.feed.closeUnlessNeeded() {
		result, err := r.iterate(t)
		if err != nil {
			r.warn(r.id, err)
		}
		if !result.closedGap {
			r.awaitNextIteration(t)
			continue
		}
		r.Logger.Info("repaired the index of an MP server's L1 after an event gap",
			"server", r.id, "keys", r.Directory.Chunks().L1Keys(r.id), "took", r.Since(began).Round(time.Second))
		r.discardTracker()
		if r.reportsWereDelayed(t, result.inferred.idleSample) {
			r.reopenGap(t)
		}
		began = r.Now()
		r.drops.trend = dropsUnread // The server may have a new gap already.
	}
}

// iterate takes a sample, infers the resident keys, corrects the index, and probes the keys that remain in doubt.
func (r *repair) iterate(t *plan.Task) (correction, error) {
	server, registered := r.Directory.Server(r.id)
	if !registered || !r.ensureTracker() {
		return correction{}, nil
	}
	if err := r.sample(t, server); err != nil {
		return correction{}, err
	}
	if r.drops.trend != dropsSteady {
		restarted, err := r.checkOverflow(t, server)
		if restarted {
			return correction{}, nil
		}
		if err != nil {
			r.warn(r.id, err) // Stale keys can still be removed. The gap closes only after a successful check.
		}
	}
	inferred := r.infer()
	r.speedUpAfterTurnover()
	if !inferred.allowsCorrections() {
		return correction{}, nil
	}
	result, err := r.correct(t, server, inferred)
	if err == nil && result.inferred.kind == inferredSuperset && !r.NoPrefetch {
		err = r.probeSurvivors(t, server, result.inferred)
	}
	return result, err
}

// ensureTracker reports whether the repair has a tracker, which it starts or discards as maxTrackedKeys requires.
func (r *repair) ensureTracker() bool {
	if r.trackedKeys > maxTrackedKeys {
		r.discardTracker()
	}
	if r.tracker != nil {
		return true
	}
	if r.trackedKeys > maxTrackedKeys/2 {
		r.feed.take() // Without a tracker, the queued batches are of no use.
		return false
	}
	r.restartTracker()
	return true
}

// speedUpAfterTurnover resumes fast sampling when the tracker has seen its first partial turnover.
func (r *repair) speedUpAfterTurnover() {
	if !r.sawPartialTurnover && r.tracker.keys.partialTurnoverBound > 0 {
		r.sawPartialTurnover = true
		r.fastSamplingUntil = r.Now().Add(fastSamplePeriod)
	}
}

// awaitNextIteration waits for the sampling interval, and then for the next report if the server is active.
func (r *repair) awaitNextIteration(t *plan.Task) {
	interval := slowSampleInterval
	if r.Now().Before(r.fastSamplingUntil) && r.failedSamples < maxFailedSamples {
		interval = fastSampleInterval
	}
	t.Sleep(max(interval, min(sampleRestFactor*r.sampleTime, maxSampleInterval)))
	if r.feed.takeActivity() {
		r.awaitBatch(t, r.feed, maxReportWait)
	}
}

// sample requests a sample, and passes it to the tracker.
func (r *repair) sample(t *plan.Task, server directory.Server) error {
	r.feed.refresh(r.Now())
	r.requestSlots.Acquire(t)
	defer r.requestSlots.Release()

	count := &plan.CountL1{Server: server}
	requested := r.Now()
	t.Do(count)
	r.sampleTime = r.Since(requested)
	if count.Err != nil {
		r.applyQueuedBatches()
		r.failedSamples++
		if r.failedSamples >= maxFailedSamples && !r.tracker.hasSample() {
			r.advanceStream(r.feed.take()) // The queue of an unreachable server would crowd out the others.
		}
		return fmt.Errorf("cannot get the server's status: %w", count.Err)
	}
	r.failedSamples = 0
	r.addSample(server, statusSample{L1Census: count.Census, requested: requested, received: r.Now()})
	return nil
}

// addSample passes a sample and the queued batches to the tracker, in the order of their arrival.
func (r *repair) addSample(server directory.Server, sample statusSample) {
	update, ok := r.feed.takeUnlessInterruptedSince(sample.requested)
	if !ok {
		return // The sample may predate the lost events.
	}
	r.advanceStream(update)
	if update.stream.RegistrationID != server.RegistrationID {
		r.restartTracker() // The sample may be from another server at the previous address.
		return
	}
	earlier := 0
	for earlier < len(update.batches) && !update.batches[earlier].appliedAt.After(sample.requested) {
		earlier++
	}
	r.tracker.addSample(sample, update.batches[:earlier])
	r.tracker.addBatches(update.batches[earlier:])
}

// advanceStream moves r.stream past an update, and restarts the tracker if events are missing before it.
func (r *repair) advanceStream(update feedUpdate) {
	if update.interrupted {
		r.restartTracker()
	}
	r.stream = update.stream
}

// applyQueuedBatches passes the queued batches to the tracker. After an interruption, it restarts the tracker instead.
// A new tracker needs a sample first, and the batches must wait for it: without them, the keys that they store would be
// unknown survivors, and the gap of an idle server would never close.
func (r *repair) applyQueuedBatches() {
	if !r.tracker.hasSample() {
		return
	}
	update, continues := r.feed.takeUnlessInterrupted()
	if !continues {
		r.restartTracker()
		return
	}
	r.stream = update.stream
	r.tracker.addBatches(update.batches)
	r.account(r.tracker.keys.size())
}

// infer returns the tracker's inference, and restarts the tracker after a contradiction.
func (r *repair) infer() inference {
	inferred := r.tracker.inferResidentKeys(r.isIndexed)
	if inferred.kind == inferredContradiction {
		r.Logger.Debug("the key count of an MP server contradicts its cache events; restarting the L1 repair",
			"server", r.id)
		r.restartTracker()
	}
	r.account(r.tracker.keys.size())
	return inferred
}

func (r *repair) restartTracker() {
	r.tracker = newTracker()
	r.account(0)
	r.sawPartialTurnover = false
	r.fastSamplingUntil = r.Now().Add(fastSamplePeriod)
}

func (r *repair) discardTracker() {
	r.tracker = nil
	r.account(0)
}

// account sets this repair's share of the tracked keys.
func (r *repair) account(keys int64) {
	r.trackedKeys += keys - r.accountedKeys
	r.accountedKeys = keys
}
