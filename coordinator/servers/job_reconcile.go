package servers

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobs"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
)

// jobReconciler runs the jobs in the replicated state while this replica leads.
//
// Concurrency: all methods may be called from any goroutine.
type jobReconciler struct {
	*jobDeps

	// leading is true while lead is running.
	leading atomic.Bool
	wakeup  chan struct{} // signals a new job; holds at most one signal
}

// newJobReconciler returns a reconciler that executes no jobs until its lead method runs.
func newJobReconciler(deps *jobDeps) *jobReconciler {
	return &jobReconciler{jobDeps: deps, wakeup: make(chan struct{}, 1)}
}

// lead is the leader task that runs the replicated jobs until ctx ends.
func (r *jobReconciler) lead(ctx context.Context, _ uint64) error {
	r.leading.Store(true)
	defer r.leading.Store(false)
	r.driver.Run(ctx, jobs.NewReconciler(r.env))
	return nil
}

// work executes the job with the given ID, commits its result and logs it. If ctx ends or the result cannot be
// committed, the job stays running in the replicated state and is started again by this leader or the next.
func (r *jobReconciler) work(ctx context.Context, id string) {
	record := &replicatedJob{reconciler: r, id: id}
	if _, running := record.load(); !running {
		return
	}
	job := r.execute(ctx, record)
	if ctx.Err() != nil {
		return
	}
	job.Sequence++
	job.MoveProgress.ClaimsSource = false    // A claim could be rejected, and the job needs none any more.
	_, _ = record.update(ctx, job.JobStatus) // After a failure, the job is started again.
}

// propose commits a log entry that creates or changes a job, and returns whether the state machine applied it or why
// not. It waits up to commitTimeout and does not retry.
func (r *jobReconciler) propose(ctx context.Context, entry []byte) (directory.JobVerdict, error) {
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	applied, err := r.log.Propose(ctx, entry)
	if err != nil {
		return 0, err
	}
	return coordinator.DecodeJobVerdict(applied.Result)
}

// create commits a new job. It succeeds if a job with the ID exists already.
//
// Errors: *DrainingError, lifecycle.ErrBusy, and those of the log.
func (r *jobReconciler) create(ctx context.Context, job directory.Job) error {
	verdict, err := r.propose(ctx, coordinator.EncodeCreateJob(job))
	if err != nil {
		return err
	}
	select {
	case r.wakeup <- struct{}{}:
	default:
	}
	switch verdict {
	case directory.JobDraining:
		if job.Move.Target.ID != "" {
			return &DrainingError{ID: job.Move.Target.ID}
		}
		return &DrainingError{ID: job.Server.ID}
	case directory.JobStale:
		return fmt.Errorf("the %s was not started because an MP server registered again meanwhile: %w",
			jobNoun(job.Kind), lifecycle.ErrBusy)
	case directory.JobChunkSize:
		return fmt.Errorf("the move was not started because the chunk size changed meanwhile: %w", lifecycle.ErrBusy)
	case directory.JobLimit:
		return fmt.Errorf("the %s was not started because a limit is reached (%d drains and warm-ups, "+
			"%d moves, or %d tokens in all moves): %w", jobNoun(job.Kind),
			directory.MaxRunningCopies, directory.MaxRunningMoves, directory.MaxMoveTokens, lifecycle.ErrBusy)
	}
	return nil
}

// replicatedJob is the jobRecord of a job in the replicated state.
type replicatedJob struct {
	// reconciler provides the directory and the log.
	reconciler *jobReconciler
	// id is the job's ID.
	id string
}

// load returns the job from the directory, and whether it exists and is still running.
func (j *replicatedJob) load() (directory.Job, bool) {
	job, known := j.reconciler.directory.Job(j.id)
	return job, known && job.Running()
}

// update commits the job's status to the log and returns whether the state machine applied it or why not. It retries
// until the entry is committed or ctx ends. Updates are idempotent: a retry that finds an earlier attempt applied
// returns JobApplied.
func (j *replicatedJob) update(ctx context.Context, status directory.JobStatus) (directory.JobVerdict, error) {
	entry := coordinator.EncodeUpdateJob(j.id, status)
	applied, err := cluster.Commit(ctx, func(ctx context.Context) (cluster.Applied, error) {
		return j.reconciler.log.Propose(ctx, entry)
	})
	if err != nil {
		return 0, err
	}
	verdict, err := coordinator.DecodeJobVerdict(applied.Result)
	if verdict == directory.JobStale && applied.Repeated {
		verdict = directory.JobApplied // by an earlier attempt
	}
	return verdict, err
}
