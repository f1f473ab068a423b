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
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// Leases are split into entries of about maxLeaseBytes, a quarter of the largest entry:
// names are chosen by the workers and can be up to a kilobyte each.
const (
	maxLeaseBytes       = 128 << 10
	leaseBytesPerWorker = 40 // the rank and two times as varints, and the length of the name
)

// LivenessOptions configures LivenessTask.
type LivenessOptions struct {
	Log   Log
	State State
	// Heard removes and returns the workers heard from since the last call, by this replica
	// and by the others: Server.TakeHeard. PutBack returns those that did not get into the log.
	Heard   func(context.Context) []registry.Heard
	PutBack func([]registry.Heard)
	// Gone says which of the silent workers are gone: Server.Gone. Without it, none is.
	Gone func(silent []registry.WorkerInfo) map[registry.WorkerRef]bool
	// Expired, if not nil, is called with the number of workers in each committed expiry: Server.CountExpired.
	Expired func(workers int)

	// Interval between leases. Default 5s: 3 bytes per second and worker in the log.
	Interval time.Duration
	// HealthCheckInterval is LMCache's health_check_interval. If it is not positive, no
	// worker ever expires, however long it is silent. If it is shorter than Interval, it
	// replaces it. Workers that have never sent a heartbeat expire only if they do not answer
	// at their ports either.
	HealthCheckInterval time.Duration
	// WorkerTimeout is LMCache's lmcache_worker_timeout. Default 300s. Unlike in LMCache,
	// it counts from the last message of any kind.
	WorkerTimeout time.Duration
	// SuspectAfter is the silence after which a worker that sends heartbeats is marked
	// suspect, and lookups no longer offer it first. SyncTimeout is LMCache's
	// full_sync_timeout_s. 0 selects the registry's defaults (60s, 300s), a negative value
	// means never.
	SuspectAfter, SyncTimeout time.Duration

	Now    func() time.Time
	Logger hclog.Logger
}

// LivenessTask returns the leader's task that commits which workers were heard from and which
// have expired. When a term ends, contacts that were taken and not committed are put back.
func LivenessTask(o LivenessOptions) cluster.LeaderTask {
	o.Interval = cmp.Or(o.Interval, 5*time.Second)
	o.WorkerTimeout = cmp.Or(o.WorkerTimeout, 300*time.Second)
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	if o.HealthCheckInterval > 0 {
		o.Interval = min(o.Interval, o.HealthCheckInterval)
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	return cluster.LeaderTask{Name: "lease", Run: o.run}
}

func (o LivenessOptions) run(ctx context.Context, _ uint64) error {
	// Times from before this term mean little: without a leader, the workers may have had
	// nobody to talk to.
	since := micros(o.Now())
	looked := since
	for backoff.Sleep(ctx, o.Interval) {
		now := micros(o.Now())
		if away := time.Duration(now-looked) * time.Microsecond; away > 2*o.Interval {
			// This process was stopped, its machine was suspended or the clock was set.
			// What the workers sent meanwhile has yet to be read.
			o.Logger.Warn("detected a process pause or clock jump; resetting the liveness timeouts of all workers",
				"paused_for", away)
			since = now
		}
		err := o.once(ctx, now, since)
		looked = micros(o.Now())
		if err != nil {
			if errors.Is(err, cluster.ErrStopped) || ctx.Err() != nil {
				return nil
			}
			o.Logger.Warn("cannot commit worker liveness updates to the Raft log; will retry", "error", err)
		}
	}
	return nil
}

// once commits one lease, split into several entries if many workers were heard from.
func (o LivenessOptions) once(ctx context.Context, now, since registry.Micros) error {
	timeout := registry.Micros(0)
	if o.HealthCheckInterval > 0 {
		timeout = registry.Micros(o.WorkerTimeout.Microseconds())
	}
	reg := o.State.Registry()
	totals := reg.Totals()
	ages := totals.Events > totals.OpenEvents && now-totals.Time >= registry.MaxTick
	workers := reg.Workers("")
	// Lookups name those last that were quiet at the time of the last entry.
	falls := slices.ContainsFunc(workers, func(w registry.WorkerInfo) bool {
		return now-w.LastHeard > registry.DefaultSuspectAfter && totals.Time-w.LastHeard <= registry.DefaultSuspectAfter
	})
	plan := leasePlan{
		Now: now, Since: since, Timeout: timeout,
		SuspectAfter: registry.Micros(o.SuspectAfter.Microseconds()),
		SyncTimeout:  registry.Micros(o.SyncTimeout.Microseconds()),
		Waits:        totals.SyncingWorkers > 0 || totals.AwaitedMoves > 0 || ages || falls,
		Workers:      workers,
	}
	plan.Heard = o.Heard(ctx)
	if o.Gone != nil {
		plan.Gone = o.Gone(plan.silent())
	}
	lease, ok := plan.lease()
	if !ok {
		return nil
	}
	parts := leaseParts(lease, maxLeaseBytes)
	for i, part := range parts {
		if _, err := o.Log.Propose(ctx, fsm.EncodeLivenessReport(part)); err != nil {
			late := 0
			for _, p := range parts[i:] {
				o.PutBack(p.Heard) // committing a note twice does no harm: it holds a time, not a count
				late += len(p.Heard)
			}
			return fmt.Errorf("commit liveness of %d workers: %w", late, err)
		}
		if o.Expired != nil && len(part.Expired) > 0 {
			o.Expired(len(part.Expired))
		}
		for _, w := range part.Expired {
			o.Logger.Warn("worker expired: no message received within the timeout", "instance", w.Instance,
				"worker", w.Worker, "timeout", o.WorkerTimeout)
		}
	}
	return nil
}

// leaseParts splits a lease into entries of about most bytes. The workers heard from come
// first and the expired ones last, so that none expires before everything else is
// committed.
func leaseParts(l registry.LivenessReport, most int) []registry.LivenessReport {
	blank := l
	blank.Heard, blank.Expired = nil, nil
	parts, room := []registry.LivenessReport{blank}, most
	with := func(w registry.WorkerRef) *registry.LivenessReport {
		cost := len(w.Instance) + leaseBytesPerWorker
		if cost > room {
			parts, room = append(parts, blank), most
		}
		room -= cost
		return &parts[len(parts)-1]
	}
	for _, h := range l.Heard {
		p := with(h.WorkerRef)
		p.Heard = append(p.Heard, h)
	}
	for _, w := range l.Expired {
		p := with(w)
		p.Expired = append(p.Expired, w)
	}
	return parts
}

// leasePlan is everything a lease depends on.
type leasePlan struct {
	Now          registry.Micros
	Since        registry.Micros // start of the leader's term, or of its return after a pause
	Timeout      registry.Micros // 0: nobody expires
	SuspectAfter registry.Micros // as in registry.LivenessReport
	SyncTimeout  registry.Micros // as in registry.LivenessReport
	Workers      []registry.WorkerInfo
	Heard        []registry.Heard
	Gone         map[registry.WorkerRef]bool // of silent
	// Waits means that a full sync is running, a move waits for its destination's report, events grow old, or a
	// worker falls quiet.
	Waits bool
}

// silent returns the workers whose silence is too long and says nothing. LMCache's workers send
// no heartbeats by default, and nothing else when they have nothing to say.
func (p leasePlan) silent() (silent []registry.WorkerInfo) {
	for _, w := range p.Workers {
		if !w.Beats && p.overdue(max(w.Registered, w.LastHeard)) {
			silent = append(silent, w)
		}
	}
	return silent
}

// overdue reports whether a worker last heard from at a time has been silent for too long.
func (p leasePlan) overdue(last registry.Micros) bool {
	return p.Timeout > 0 && p.Now-max(last, p.Since) > p.Timeout
}

// lease decides which workers are named as heard from and which expire. It returns false if
// no entry is needed.
//
// Only registered workers are named as heard from. If there is a timeout, a worker expires
// when it has not been heard from for longer than that: according to the registry, to the
// contacts for this lease, and since the term began. One that never sent heartbeats must also
// be gone. No worker becomes suspect before the term is as old as the silence that this takes.
//
// The registry also uses the lease's time to mark silent workers, to give up syncs and to
// forget finished events. So there is a lease, even an empty one, when a worker has been
// silent for too long, at every interval while a sync is running, and at least once a minute
// while there are finished events.
func (p leasePlan) lease() (registry.LivenessReport, bool) {
	heard := make(map[registry.WorkerRef]registry.Heard, len(p.Heard))
	for _, h := range p.Heard {
		heard[h.WorkerRef] = h
	}
	silence := p.SuspectAfter
	if silence == 0 {
		silence = registry.DefaultSuspectAfter
	}
	lease := registry.LivenessReport{At: p.Now, SuspectAfter: p.SuspectAfter, SyncTimeout: p.SyncTimeout}
	if p.Now-p.Since <= silence { // the workers may have had nobody to talk to before
		silence, lease.SuspectAfter = -1, -1
	}
	due := p.Waits
	for _, w := range p.Workers {
		h, wasHeard := heard[w.WorkerRef]
		if wasHeard {
			lease.Heard = append(lease.Heard, h)
		}
		last := max(w.Registered, w.LastHeard, w.LastHeartbeat, h.Any, h.Heartbeat)
		if p.overdue(last) && (w.Beats || p.Gone[w.WorkerRef]) {
			lease.Expired = append(lease.Expired, w.WorkerRef)
		}
		if silence > 0 && w.Beats && w.Liveness == registry.Alive && p.Now-last > silence {
			due = true
		}
	}
	slices.SortFunc(lease.Heard, func(a, b registry.Heard) int { return compareWorkers(a.WorkerRef, b.WorkerRef) })
	slices.SortFunc(lease.Expired, compareWorkers)
	return lease, due || len(lease.Heard)+len(lease.Expired) > 0
}
