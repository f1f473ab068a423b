package ingest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/internal/netutil/p2pport"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// Liveness reports are split into entries of about maxReportBytes, a quarter of the largest entry. Workers choose their
// own names, which can be a kilobyte each.
const (
	maxReportBytes       = 128 << 10
	reportBytesPerWorker = 40 // the rank and two times as varints, and the length of the name
)

// leftoverWait is how long after an engine's restart, or after an election, its ranks have to get a message to the
// leader before they can be removed as leftovers.
const leftoverWait = registry.Micros(15 * time.Second / time.Microsecond)

// maxTimeAhead is how far the difference between the replicas' clocks can put a worker's times ahead of the leader's.
const maxTimeAhead = registry.Micros(clustertime.MaxSkew / time.Microsecond)

// neverSuspect, as the SuspectAfter of a report, marks no worker as suspect.
const neverSuspect = -1

// LivenessOptions configures LivenessTask.
type LivenessOptions struct {
	Log   cluster.Log
	State State
	// TakeLastSeen removes and returns the last-seen times that all replicas have recorded since the previous call
	// (Server.TakeLastSeen). PutBack requeues the times that could not be committed.
	TakeLastSeen func(context.Context) []registry.LastSeen
	PutBack      func([]registry.LastSeen)
	// Probe is like Options.PeerResponds, and has the same default.
	Probe func(ctx context.Context, url, command string) error
	// Identify asks the process that greets at a worker's command address who it is: executor.Executor.Identify.
	Identify func(context.Context, registry.WorkerInfo) addresses.Occupant
	// Expired, if not nil, is called with the number of workers in each committed expiry: Server.CountExpired.
	Expired func(workers int)

	// Interval is the time between two liveness reports. The default is 5 s, which adds 3 bytes per second and worker
	// to the log.
	Interval time.Duration
	// HealthCheckInterval is LMCache's health_check_interval. If it is not positive, no worker ever expires. If it is
	// shorter than Interval, it replaces Interval.
	HealthCheckInterval time.Duration
	// WorkerTimeout is LMCache's lmcache_worker_timeout. Default 300s. Unlike in LMCache, it counts from the last
	// message of any kind, and the worker must not respond to probes for that long either.
	WorkerTimeout time.Duration
	// SyncTimeout is LMCache's full_sync_timeout_s. 0 selects the registry's default (300s), and a negative value means
	// never.
	SyncTimeout time.Duration

	// Clock is the cluster time (cluster.Node.Clock). Default: the system's clock.
	Clock *clustertime.Clock
	// Now replaces Clock.Now in tests.
	Now    func() time.Time
	Logger hclog.Logger
}

// LivenessTask returns the leader task that periodically commits a registry.LivenessReport, with the workers' last-seen
// times and the expired workers. Uncommitted last-seen times are requeued when the term ends.
func LivenessTask(o LivenessOptions) cluster.LeaderTask {
	o.Interval = cmp.Or(o.Interval, 5*time.Second)
	o.WorkerTimeout = cmp.Or(o.WorkerTimeout, 300*time.Second)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	if o.HealthCheckInterval > 0 {
		o.Interval = min(o.Interval, o.HealthCheckInterval)
	}
	if o.Now == nil {
		o.Now = o.Clock.Now
	}
	if o.Probe == nil {
		o.Probe = p2pport.Alive
	}
	return cluster.LeaderTask{Name: "lease", Run: (&livenessReporter{LivenessOptions: o}).run}
}

// livenessReporter is the state of LivenessTask.
type livenessReporter struct {
	LivenessOptions
	// reportedAt is the time of the last report, or of a later election or pause. The registry's time is no substitute,
	// because no-op entries advance it without expiring anything.
	reportedAt registry.Micros
	exits      exitWatch
}

func (o *livenessReporter) run(ctx context.Context, _ uint64) error {
	defer o.exits.rounds.Wait()
	// Silence before this term does not count, because the workers may have had no replica to report to.
	since := micros(o.Now())
	lastPass := since
	for backoff.Sleep(ctx, o.Interval) {
		now := micros(o.Now())
		if elapsed := time.Duration(now-lastPass) * time.Microsecond; elapsed > 2*o.Interval || elapsed < 0 {
			// The process was paused, the machine was suspended, or the clock jumped. The workers' messages from that
			// period have not been read yet. After a jump back, since could also lie in the future.
			o.Logger.Warn("detected a process pause or clock jump; resetting the liveness timeouts of all workers",
				"paused_for", elapsed)
			since = now
		}
		err := o.commitReport(ctx, now, since)
		lastPass = micros(o.Now())
		if err != nil {
			if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
				return nil
			}
			o.Logger.Warn("cannot commit worker liveness updates to the Raft log; will retry", "error", err)
		}
	}
	return nil
}

// commitReport commits one liveness report, in several entries if it is large. Silence before since does not count.
func (o *livenessReporter) commitReport(ctx context.Context, now, since registry.Micros) error {
	timeout := registry.Micros(0)
	if o.HealthCheckInterval > 0 {
		timeout = registry.Micros(o.WorkerTimeout.Microseconds())
	}
	reg := o.State.Registry()
	totals := reg.Totals()
	o.reportedAt = min(max(o.reportedAt, since), now) // The clock may have been set back.
	workers := reg.Workers("")
	plan := reportInputs{
		Now: now, Since: since, Timeout: timeout,
		SyncTimeout: registry.Micros(o.SyncTimeout.Microseconds()),
		Waits:       o.registryNeedsTime(totals, workers, now),
		Workers:     workers,
		Leftovers:   map[registry.WorkerRef]bool{},
	}
	for _, w := range reg.LeftoverRanks(now - leftoverWait) {
		plan.Leftovers[w] = true
	}
	plan.LastSeen = o.TakeLastSeen(ctx)
	plan.Gone = o.exits.exited(ctx, &o.LivenessOptions, plan)
	report, ok := plan.buildReport()
	if !ok {
		return nil
	}
	parts := splitReport(report, maxReportBytes)
	for i, part := range parts {
		if _, err := o.Log.Propose(ctx, fsm.EncodeLivenessReport(part)); err != nil {
			late := 0
			for _, p := range parts[i:] {
				o.PutBack(p.LastSeen) // A duplicate is harmless: the record holds a time, not a count.
				late += len(p.LastSeen)
			}
			return fmt.Errorf("commit liveness of %d workers: %w", late, err)
		}
		if o.Expired != nil && len(part.Expired) > 0 {
			o.Expired(len(part.Expired))
		}
		for _, w := range part.Expired {
			if plan.Leftovers[w] {
				o.Logger.Info("Removed instance-worker: its engine has restarted with fewer ranks",
					"instance", w.Instance, "worker", w.Worker)
				continue
			}
			o.Logger.Warn("worker expired: no message received within the timeout", "instance", w.Instance,
				"worker", w.Worker, "timeout", o.WorkerTimeout)
		}
	}
	o.reportedAt = now
	return nil
}

// registryNeedsTime reports whether the registry's time must advance to now, even if no worker has sent anything.
func (o *livenessReporter) registryNeedsTime(
	totals registry.Totals, workers []registry.WorkerInfo, now registry.Micros,
) bool {
	hasRunningTimeouts := totals.SyncingWorkers > 0 || totals.AwaitedMoves > 0
	hasFinishedOperations := totals.Events > totals.OpenEvents
	retentionDue := hasFinishedOperations && now-min(o.reportedAt, totals.Time) >= registry.MaxTick
	// Lookups rank a worker last only if it was already suspect at the time of the last entry.
	becomesSuspect := slices.ContainsFunc(workers, func(w registry.WorkerInfo) bool {
		wasSuspect := totals.Time-w.LastSeen > registry.DefaultSuspectAfter
		isSuspect := now-w.LastSeen > registry.DefaultSuspectAfter
		return isSuspect && !wasSuspect
	})
	// After the clock was set back, a report corrects the times that now lie in the future.
	isAhead := slices.ContainsFunc(workers, func(w registry.WorkerInfo) bool { return w.LastSeen-now > maxTimeAhead })
	return hasRunningTimeouts || retentionDue || becomesSuspect || isAhead
}

// splitReport splits a liveness report into entries of about maxBytes. The last-seen times come first and the expiries
// last, so that no worker expires before all last-seen times are committed.
func splitReport(l registry.LivenessReport, maxBytes int) []registry.LivenessReport {
	blank := l
	blank.LastSeen = nil
	blank.Expired = nil
	parts := []registry.LivenessReport{blank}
	room := maxBytes
	partFor := func(w registry.WorkerRef) *registry.LivenessReport {
		cost := len(w.Instance) + reportBytesPerWorker
		if cost > room {
			parts = append(parts, blank)
			room = maxBytes
		}
		room -= cost
		return &parts[len(parts)-1]
	}
	for _, h := range l.LastSeen {
		p := partFor(h.WorkerRef)
		p.LastSeen = append(p.LastSeen, h)
	}
	for _, w := range l.Expired {
		p := partFor(w)
		p.Expired = append(p.Expired, w)
	}
	return parts
}

// reportInputs holds everything from which a liveness report is computed.
type reportInputs struct {
	Now          registry.Micros
	Since        registry.Micros // start of the leader's term, or end of its last process pause
	Timeout      registry.Micros // 0 disables expiry
	SuspectAfter registry.Micros // as in registry.LivenessReport
	SyncTimeout  registry.Micros // as in registry.LivenessReport
	Workers      []registry.WorkerInfo
	LastSeen     []registry.LastSeen
	Gone         map[registry.WorkerRef]bool // the workers whose processes have exited
	Leftovers    map[registry.WorkerRef]bool // the ranks whose engines have restarted without them
	// Waits is true if something in the registry waits for its time to advance: a running full sync, a move that awaits
	// confirmation, the retention of finished operations, or a worker that is about to become suspect or whose times
	// lie in the future.
	Waits bool
}

// overdue reports whether a worker with the given last-seen time has exceeded the timeout.
func (p reportInputs) overdue(last registry.Micros) bool {
	return p.Timeout > 0 && p.Now-max(last, p.Since) > p.Timeout
}

// buildReport computes the liveness report. It returns false if no entry is needed.
//
// The report lists last-seen times only for registered workers. A worker in Gone expires if the timeout has passed
// since its last-seen time in the registry, its last-seen time in LastSeen, and the start of the term. Leftover ranks
// expire even without a timeout. No worker becomes suspect until the term is older than SuspectAfter.
//
// The registry uses the report's time to mark suspect workers, abort syncs and delete finished operations. Even an
// empty report is therefore needed when a worker becomes suspect, at every interval during a sync, and at least once a
// minute while finished operations are retained.
func (p reportInputs) buildReport() (registry.LivenessReport, bool) {
	heard := make(map[registry.WorkerRef]registry.LastSeen, len(p.LastSeen))
	for _, h := range p.LastSeen {
		heard[h.WorkerRef] = h
	}
	report := registry.LivenessReport{At: p.Now, SuspectAfter: p.SuspectAfter, SyncTimeout: p.SyncTimeout}
	suspectAfter := cmp.Or(p.SuspectAfter, registry.DefaultSuspectAfter)
	if p.Now-p.Since <= suspectAfter { // The workers may have had no replica to report to before this term.
		suspectAfter = neverSuspect
		report.SuspectAfter = neverSuspect
	}
	due := p.Waits
	for _, w := range p.Workers {
		h, wasHeard := heard[w.WorkerRef]
		if wasHeard {
			report.LastSeen = append(report.LastSeen, h)
		}
		last := max(w.Registered, w.LastSeen, w.LastHeartbeat, h.Any, h.Heartbeat)
		hasTimedOut := p.overdue(last) && p.Gone[w.WorkerRef]
		isLeftover := p.Leftovers[w.WorkerRef] && !wasHeard && p.Now-p.Since > leftoverWait
		if hasTimedOut || isLeftover {
			report.Expired = append(report.Expired, w.WorkerRef)
		}
		isSilent := suspectAfter > 0 && p.Now-last > suspectAfter
		becomesSuspect := isSilent && w.Beats && w.Liveness == registry.Alive
		if becomesSuspect {
			due = true
		}
	}
	slices.SortFunc(report.LastSeen,
		func(a, b registry.LastSeen) int { return compareWorkers(a.WorkerRef, b.WorkerRef) })
	slices.SortFunc(report.Expired, compareWorkers)
	return report, due || len(report.LastSeen)+len(report.Expired) > 0
}
