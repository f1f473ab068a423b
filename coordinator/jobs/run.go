package jobs

import (
	"cmp"
	"errors"
	"reflect"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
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

// Record is a job's entry in the replicated state.
type Record interface {
	// Load returns the job, and false if it has finished.
	Load() (job directory.Job, running bool)
	// Update stores the job's status as Directory.UpdateJob does.
	Update(t *plan.Task, status directory.JobStatus) (directory.JobVerdict, error)
}

// Run is the planner of one job during one leader term. It holds what all kinds of jobs have in common.
type Run struct {
	*plan.Agenda
	*Env
	record Record
	kind   kind
	// job is the working copy. The planner changes its status, and refresh updates everything else.
	job directory.Job

	saved   directory.JobStatus // the status that was last stored
	savedAt time.Time           // when the latest update began
	saving  bool                // an update is in flight
	// absentSince is when the job noticed that its server had lost its registration, or zero while it is registered.
	absentSince time.Time
	// lateDeletes is what the leader knew about unanswered deletes when it started the job.
	lateDeletes lateDeletes
	// runningPrefetches counts the job's prefetches, and repairPrefetches those of its index repairs.
	runningPrefetches, repairPrefetches int
}

// New returns the planner of a job. It exits when it has stored the job's result.
func New(env *Env, record Record) *Run {
	r := &Run{Env: env, record: record}
	r.Agenda = plan.New(func(t *plan.Task) {
		r.main(t, func() error { return r.kind.run(t, r) })
	})
	return r
}

// NewFailure returns a planner that only fails a job, because its own planner has panicked. The job keeps the progress
// that was last stored.
func NewFailure(env *Env, record Record) *Run {
	r := &Run{Env: env, record: record}
	r.Agenda = plan.New(func(t *plan.Task) {
		r.main(t, func() error { return errPanicked })
	})
	return r
}

// main loads the job, calls work, and stores the result.
func (r *Run) main(t *plan.Task, work func() error) {
	job, running := r.record.Load()
	r.job = job
	r.saved = job.JobStatus
	r.kind = kindOf(job.Kind)
	if !running {
		r.job.Result = r.result(errJobEnded)
		return
	}
	// The source of a move may still execute a delete that an earlier planner has sent. See lateDeletes.
	keepsClaim := job.MoveProgress.ClaimsSource && job.MoveProgress.DeleteStarted
	err := work()
	r.stopBackground(t)

	r.job.Result = r.result(err)
	r.job.Sequence++
	r.job.MoveProgress.ClaimsSource = keepsClaim // A new claim could be rejected.
	// If the update fails, the job is still running in the state, and is started again.
	_, _ = r.record.Update(t, r.job.JobStatus)
}

// stopBackground ends the job's watches and all tasks but the main one, so that nothing else changes its status.
func (r *Run) stopBackground(main *plan.Task) {
	main.StopChildren()
	r.Forget()
}

// Job returns the job with its latest status. Call it only after the planner has ended.
func (r *Run) Job() directory.Job { return r.job }

// result converts the error that ended the job into the job's result.
func (r *Run) result(err error) directory.JobResult {
	result := directory.JobResult{State: registry.EventDone, Finished: r.timestamp()}
	if err == nil {
		return result
	}
	result.State = registry.EventFailed
	result.Cause = CauseIncomplete
	result.Message = err.Error()
	if failure, ok := errors.AsType[*Error](err); ok {
		result.State = cmp.Or(failure.State, result.State)
		result.Cause = failure.Cause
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

// sleep waits for a delay. Like all of a job's waits, it refreshes the job at the start, every pollInterval and at the
// end, and returns early if that fails.
func (r *Run) sleep(t *plan.Task, delay time.Duration) error {
	return r.awaitUntil(t, r.Now().Add(delay), func() bool { return false })
}

// await waits until ready returns true.
func (r *Run) await(t *plan.Task, ready func() bool) error {
	for {
		if err := r.refresh(); err != nil || ready() {
			return err
		}
		t.Sleep(pollInterval)
	}
}

// awaitUntil is like await, but also returns nil at a deadline.
func (r *Run) awaitUntil(t *plan.Task, deadline time.Time, ready func() bool) error {
	for {
		if err := r.refresh(); err != nil || ready() || !r.Now().Before(deadline) {
			return err
		}
		t.Sleep(min(pollInterval, deadline.Sub(r.Now())))
	}
}

// awaitRegistered waits until the job's server has a registration, which it may have lost temporarily.
func (r *Run) awaitRegistered(t *plan.Task) error {
	return r.await(t, func() bool { return r.absentSince.IsZero() })
}

// saveStatus stores the job's status unless it is unchanged. It fails if the job has ended.
func (r *Run) saveStatus(t *plan.Task) error {
	_, err := r.trySaveStatus(t)
	return err
}

// trySaveStatus is like saveStatus, but also returns the verdict, which tells a move whether its claim was accepted.
func (r *Run) trySaveStatus(t *plan.Task) (directory.JobVerdict, error) {
	if reflect.DeepEqual(r.job.JobStatus, r.saved) {
		return directory.JobApplied, nil
	}
	r.job.Sequence++
	r.savedAt = r.Now()
	r.saving = true
	defer func() { r.saving = false }()

	status := r.job.JobStatus
	verdict, err := r.record.Update(t, status)
	switch {
	case err != nil:
		return 0, err
	case verdict == directory.JobGone:
		return 0, errJobEnded
	case verdict == directory.JobApplied:
		r.saved = status
	}
	return verdict, nil
}

// progressDue reports whether it is time for a routine progress update.
func (r *Run) progressDue() bool { return !r.saving && r.Since(r.savedAt) >= progressInterval }
