package servers

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/sync/semaphore"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobview"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has what moves, drains and warm-ups have in common while they run.

const (
	// jobPollInterval is how often a job, or the reconciler, checks the directory for changes.
	jobPollInterval = 250 * time.Millisecond
	// progressInterval is the shortest time between two routine progress updates of a job.
	progressInterval = 500 * time.Millisecond
	// reconnectGrace is how long a job waits for a server that has lost its registration, to learn
	// whether the process is still running.
	reconnectGrace = time.Minute
	// peerAttachGrace is how long after its registration a server may still lack P2P peers. LMCache
	// looks for peers every 5 s.
	peerAttachGrace = 15 * time.Second
)

// Causes with which the leader fails a job. Clients see them as failure_reason.
const (
	causeIncomplete    = "incomplete"      // any failure without a cause of its own
	causeServerLeft    = "server_left"     // a server has deregistered, expired or restarted
	causeUnsupported   = "unsupported"     // the job cannot work with one of its servers
	causeNoReports     = "no_reports"      // the drained server does not report events
	causeNothingCopied = "nothing_copied"  // there was something to copy, and none of it was copied
	causeBelowMinSaved = "below_min_saved" // the saved fraction is less than the requested minimum
)

// errJobEnded means that the job was cancelled or otherwise finished by someone else.
var errJobEnded = &jobError{cause: directory.CauseCancelled, message: "the job was cancelled"}

// jobError is a failure of a job with a stable cause.
type jobError struct {
	cause   string
	message string
}

func (e *jobError) Error() string { return e.message }

func jobErrorf(cause, format string, args ...any) error {
	return &jobError{cause: cause, message: fmt.Sprintf(format, args...)}
}

// jobDeps are the dependencies of running jobs.
type jobDeps struct {
	directory jobView
	log       cluster.Log
	client    *Client
	gate      *gate
	cleaner   *prefetchCleaner
	tokens    *tokenSource
	logger    hclog.Logger
	// jobsInMemory returns the jobs that run below format level 4. They are not in the directory.
	jobsInMemory func() []directory.Job
}

// jobRecord is where a job is stored: in the replicated state, or in the leader's memory while the
// cluster is below format level 4.
type jobRecord interface {
	// load returns the job. It reports false if the job has finished.
	load() (job directory.Job, running bool)
	// update stores the job's status, as directory.Directory.UpdateJob does.
	update(ctx context.Context, status directory.JobStatus) (directory.JobVerdict, error)
}

// jobRun is the work of one leader on one job.
//
// Concurrency: the goroutine that calls execute owns all fields. Index repairs use only repairPrefetches and the
// dependencies.
type jobRun struct {
	*jobDeps
	record jobRecord
	// job is the working copy. The run changes its status, and refresh updates everything else.
	job directory.Job
	// repairPrefetches limits the prefetch requests of the job's index repairs.
	repairPrefetches *semaphore.Weighted

	saved       directory.JobStatus // the status that was last stored
	savedAt     time.Time
	absentSince time.Time // when the job's server lost its registration; zero while it has one
}

// execute works on a job until it finishes or ctx ends, and returns the job with its result. If ctx
// has ended, the result is meaningless and the next leader continues the job.
func (deps *jobDeps) execute(ctx context.Context, record jobRecord) directory.Job {
	job, running := record.load()
	if !running {
		job.Result = resultOf(errJobEnded, &job)
		return job
	}
	run := &jobRun{
		jobDeps:          deps,
		record:           record,
		job:              job,
		repairPrefetches: semaphore.NewWeighted(maxRepairPrefetches),
		saved:            job.JobStatus,
	}
	var err error
	switch job.Kind {
	case registry.CommandMove:
		err = runMove(ctx, run)
	case registry.CommandDrain:
		err = runDrain(ctx, run)
	default:
		err = runWarm(ctx, run)
	}
	run.job.Result = resultOf(err, &run.job)
	return run.job
}

// resultOf returns the result of a job that has ended with an error, or with nil.
func resultOf(err error, job *directory.Job) directory.JobResult {
	result := directory.JobResult{State: registry.EventDone, Finished: nowMicros()}
	if err == nil {
		return result
	}
	result.State = registry.EventFailed
	result.Cause = causeIncomplete
	result.Message = err.Error()
	if failure, ok := errors.AsType[*jobError](err); ok {
		result.Cause = failure.cause
	} else if _, ok := errors.AsType[*Error](err); ok && job.Kind == registry.CommandMove {
		result.State, result.Cause = stateOf(err, job.MoveProgress.DeletedKeys)
	}
	return result
}

// logResult logs the verdict of a finished job.
func (deps *jobDeps) logResult(job *directory.Job) {
	fields := []any{"event_id", job.ID, "instance", job.Server.ID}
	switch job.Kind {
	case registry.CommandMove:
		fields = append(fields, "target", job.Move.Target.ID,
			"keys_deleted", job.MoveProgress.DeletedKeys, "keys_skipped", job.MoveProgress.SkippedKeys)
	case registry.CommandDrain:
		fields = append(fields, "copied_bytes", job.CopyProgress.CopiedBytes,
			"saved_fraction", job.CopyProgress.SavedFraction(), "index_incomplete", job.CopyProgress.IndexIncomplete)
	default:
		fields = append(fields, "copied_bytes", job.CopyProgress.CopiedBytes)
	}
	if job.Result.State == registry.EventDone {
		deps.logger.Info(jobNoun(job.Kind)+" succeeded", fields...)
		return
	}
	fields = append(fields, "reason", job.Result.Cause, "error", jobview.Message(job))
	deps.logger.Warn(jobNoun(job.Kind)+" failed", fields...)
}

// jobNoun returns the name of a kind of job in messages.
func jobNoun(kind registry.CommandKind) string {
	if kind == registry.CommandWarm {
		return "warm-up"
	}
	return string(kind)
}

// refresh reads the job's current limits. It returns an error if the job must not continue.
func (r *jobRun) refresh(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	current, running := r.record.load()
	if !running {
		return errJobEnded
	}
	current.JobStatus = r.job.JobStatus
	r.job = current
	return r.checkServer()
}

// checkServer returns an error if the process of the job's server has ended.
func (r *jobRun) checkServer() error {
	state, _ := r.directory.ProcessState(r.job.Server)
	switch {
	case state == directory.ProcessRunning:
		r.absentSince = time.Time{}
		return nil
	case r.absentSince.IsZero():
		r.absentSince = time.Now()
	}
	// The reconciler rebinds a marking job if the same process registers again.
	if r.job.MarksServer && state != directory.ProcessEnded && time.Since(r.absentSince) < reconnectGrace {
		return nil
	}
	return serverLeft(r.job.Server.ID)
}

func serverLeft(id string) error {
	return jobErrorf(causeServerLeft, "MP server %s has left or restarted", Quote(id))
}

// sleep waits for a duration. It returns an error as soon as the job must not continue.
func (r *jobRun) sleep(ctx context.Context, d time.Duration) error {
	for deadline := time.Now().Add(d); ; {
		if err := r.refresh(ctx); err != nil {
			return err
		}
		remaining := time.Until(deadline)
		if remaining <= 0 {
			return nil
		}
		backoff.For(ctx, min(remaining, jobPollInterval))
	}
}

// awaitRegistered waits until the job's server has its registration.
func (r *jobRun) awaitRegistered(ctx context.Context) error {
	err := r.refresh(ctx)
	for err == nil && !r.absentSince.IsZero() {
		err = r.sleep(ctx, jobPollInterval)
	}
	return err
}

// save stores the job's status if it has changed, and returns the state machine's verdict.
func (r *jobRun) save(ctx context.Context) (directory.JobVerdict, error) {
	if reflect.DeepEqual(r.job.JobStatus, r.saved) {
		return directory.JobApplied, nil
	}
	r.job.Sequence++
	r.savedAt = time.Now()
	verdict, err := r.record.update(ctx, r.job.JobStatus)
	if err == nil && verdict == directory.JobGone {
		err = errJobEnded
	}
	if err == nil && verdict == directory.JobApplied {
		r.saved = r.job.JobStatus
	}
	return verdict, err
}

// progressDue reports whether it is time for a routine progress update.
func (r *jobRun) progressDue() bool { return time.Since(r.savedAt) >= progressInterval }

func nowMicros() registry.Micros { return registry.Micros(time.Now().UnixMicro()) }

// registrationAge returns the time since a server registered.
func registrationAge(s directory.Server) time.Duration {
	return time.Since(time.UnixMicro(int64(s.At)))
}
