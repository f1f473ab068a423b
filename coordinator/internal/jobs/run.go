package jobs

import (
	"cmp"
	"errors"
	"reflect"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// pollInterval is how often a job, or the reconciler, checks the directory for changes.
	pollInterval = 250 * time.Millisecond
	// progressInterval is the shortest time between two routine progress updates of a job.
	progressInterval = 500 * time.Millisecond
	// reconnectGrace is how long a job waits for a server that has lost its registration, to learn whether the
	// process is still running.
	reconnectGrace = time.Minute
)

// Record is where a job is stored: in the replicated state, or in the leader's memory below format level 4.
type Record interface {
	// Load returns the job, and false if it has finished.
	Load() (job directory.Job, running bool)
	// Update stores the job's status as Directory.UpdateJob does, and then calls done.
	Update(a *plan.Agenda, status directory.JobStatus, done func(directory.JobVerdict, error))
}

// Run is the planner of one job during one leader term. It holds what all kinds of jobs have in common.
type Run struct {
	*plan.Agenda
	*Env
	record Record
	kind   kind
	// job is the working copy. The planner changes its status, and refresh updates everything else.
	job directory.Job
	// stop ends the job with an error. It is finish, unless the job must clean up first.
	stop     func(error)
	finished bool
	// keepsClaim leaves a move's claim in its final record. See lateDeletes.
	keepsClaim bool

	saved   directory.JobStatus // the status that was last stored
	savedAt time.Time           // when the latest update began
	saving  bool                // an update is in flight
	// absentSince is when the job noticed that its server had lost its registration, or zero while it is registered.
	absentSince time.Time
	// prefetches holds the running prefetches, oldest first.
	prefetches []*prefetch
	// lateDeletes is what the leader knew about unanswered deletes when it started the job.
	lateDeletes lateDeletes
	// repairPrefetches counts the prefetches of index repairs among them.
	repairPrefetches int
}

// New returns the planner of a job. It exits when it has stored the job's result.
func New(env *Env, record Record) *Run {
	r := &Run{Env: env, record: record}
	r.stop = r.finish
	r.Agenda = plan.NewAgenda(func() {
		var running bool
		r.job, running = record.Load()
		r.saved = r.job.JobStatus
		if !running {
			r.job.Result = r.result(errJobEnded)
			r.Exit()
			return
		}
		r.kind = kindOf(r.job.Kind)
		r.kind.start(r)
	})
	return r
}

// Job returns the job with its latest status. Call it only after the planner has ended.
func (r *Run) Job() directory.Job { return r.job }

// finish stores the job's result and exits. A nil error means success. No pending callback is called afterwards.
func (r *Run) finish(err error) {
	if r.finished {
		return
	}
	r.finished = true
	r.abandonPrefetches()
	r.Forget()
	r.job.Result = r.result(err)
	r.job.Sequence++
	r.job.MoveProgress.ClaimsSource = r.keepsClaim // A new claim could be rejected.
	// If the update fails, the job is still running in the state, and is started again.
	r.record.Update(r.Agenda, r.job.JobStatus, func(directory.JobVerdict, error) { r.Exit() })
}

// result converts the error that ended the job into the job's result.
func (r *Run) result(err error) directory.JobResult {
	result := directory.JobResult{State: registry.EventDone, Finished: r.timestamp()}
	if err == nil {
		return result
	}
	result.State, result.Cause, result.Message = registry.EventFailed, CauseIncomplete, err.Error()
	if failure, ok := errors.AsType[*Error](err); ok {
		result.State, result.Cause = cmp.Or(failure.State, result.State), failure.Cause
	}
	return result
}

// timestamp returns the cluster time of the current step.
func (r *Run) timestamp() registry.Micros { return r.Timestamp(r.Now()) }

// refresh reloads the job, to pick up changed limits and a new registration, and keeps the local progress. It returns
// an error if the job has been cancelled or its server has left.
func (r *Run) refresh() error {
	current, running := r.record.Load()
	if !running {
		return errJobEnded
	}
	current.JobStatus = r.job.JobStatus
	r.job = current
	if !r.kind.hasServer {
		return nil
	}

	state, _ := r.Directory.ProcessState(r.job.Server)
	switch {
	case state == directory.ProcessRunning:
		r.absentSince = time.Time{}
		return nil
	case r.absentSince.IsZero():
		r.absentSince = r.Now()
	}
	// The reconciler rebinds a job that marks its server if the same process registers again.
	if r.job.MarksServer && state != directory.ProcessEnded && r.Since(r.absentSince) < reconnectGrace {
		return nil
	}
	return serverLeftError(r.job.Server.ID)
}

// wait calls then after a delay. It refreshes the job at the start, every pollInterval and at the end, and stops the
// job instead if that fails.
func (r *Run) wait(delay time.Duration, then func()) {
	deadline := r.Now().Add(delay)
	r.waitUntil(func() bool { return !r.Now().Before(deadline) }, deadline, then)
}

// waitUntil is like wait, but calls then as soon as ready returns true. ready is also checked at checkAt.
func (r *Run) waitUntil(ready func() bool, checkAt time.Time, then func()) {
	if err := r.refresh(); err != nil {
		r.stop(err)
		return
	}
	if ready() {
		then()
		return
	}
	delay := pollInterval
	if checkAt.After(r.Now()) {
		delay = min(delay, checkAt.Sub(r.Now()))
	}
	r.After(delay, func() { r.waitUntil(ready, checkAt, then) })
}

// awaitRegistered calls then once the job's server has a registration, which it may have lost temporarily.
func (r *Run) awaitRegistered(then func()) {
	r.waitUntil(func() bool { return r.absentSince.IsZero() }, time.Time{}, then)
}

// save stores the job's status unless it is unchanged, and passes the verdict to then. If the job has ended or the
// update fails, it stops the job instead.
func (r *Run) save(then func(directory.JobVerdict)) {
	if reflect.DeepEqual(r.job.JobStatus, r.saved) {
		then(directory.JobApplied)
		return
	}
	r.job.Sequence++
	r.savedAt, r.saving = r.Now(), true
	status := r.job.JobStatus
	r.record.Update(r.Agenda, status, func(verdict directory.JobVerdict, err error) {
		r.saving = false
		switch {
		case err != nil:
			r.stop(err)
		case verdict == directory.JobGone:
			r.stop(errJobEnded)
		default:
			if verdict == directory.JobApplied {
				r.saved = status
			}
			then(verdict)
		}
	})
}

// progressDue reports whether it is time for a routine progress update.
func (r *Run) progressDue() bool { return !r.saving && r.Since(r.savedAt) >= progressInterval }
