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
	"github.com/kvctrl/kvctrl/coordinator/internal/jobs"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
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
	// causeIncomplete is the failure reason, shown to clients as failure_reason, of a job whose error has no more
	// specific cause.
	causeIncomplete = "incomplete"
	// causeServerLeft is the failure reason of a job whose server has deregistered, expired or restarted.
	causeServerLeft = "server_left"
	// causeUnsupported is the failure reason of a job with a multi-node server, or a target that never evicts from
	// L1.
	causeUnsupported = "unsupported"
	// causeNoReports is the failure reason of a drain whose server has sent no cache events.
	causeNoReports = "no_reports"
	// causeNothingCopied is the failure reason of a job that had chunks to copy and copied none.
	causeNothingCopied = "nothing_copied"
	// causeBelowMinSaved is the failure reason of a drain whose saved fraction is below the requested minimum.
	causeBelowMinSaved = "below_min_saved"
)

// errJobEnded means that the job was cancelled or otherwise finished by someone else.
var errJobEnded = &jobError{cause: directory.CauseCancelled, message: "the job was cancelled"}

const (
	// lockedRetries is how often a drain repeats an L1 delete that skipped locked keys.
	lockedRetries       = 10
	lockedRetryInterval = 500 * time.Millisecond
	// eventReportTimeout is how long a job waits for a cache event.
	eventReportTimeout = 15 * time.Second
)

func multiNodeError(id string) error {
	return jobErrorf(causeUnsupported, "MP server %s holds one part of a multi-node engine's KV cache; "+
		"LMCache cannot copy such parts between servers", Quote(id))
}

func bufferOnlyError(id string) error {
	return jobErrorf(causeUnsupported, "MP server %s never evicts from L1 (--eviction-policy noop), "+
		"so copied chunks would fill its buffer permanently", Quote(id))
}

// jobError is a job failure with a machine-readable cause.
type jobError struct {
	// cause is the stable code that clients see as failure_reason, such as causeServerLeft.
	cause string
	// message is the explanation for operators.
	message string
}

// Error returns the message without the cause code.
func (e *jobError) Error() string { return e.message }

// jobErrorf returns a *jobError with the given cause code and a message formatted as by fmt.Sprintf.
func jobErrorf(cause, format string, args ...any) error {
	return &jobError{cause: cause, message: fmt.Sprintf(format, args...)}
}

// jobDeps holds the dependencies that all running moves, drains and warm-ups share.
type jobDeps struct {
	// driver runs the planners, and env is what they read.
	driver plan.Driver
	env    *jobs.Env
	// directory is the read-only view of servers, chunks and jobs.
	directory jobView
	// log is the Raft log, through which jobs change the directory.
	log cluster.Log
	// client sends prefetch and status requests to MP servers.
	client *Client
	// gate sends all delete requests.
	gate *gate
	// cleaner takes over the polling of prefetches that a job abandons.
	cleaner *prefetchCleaner
	// tokens provides the token IDs of chunks to drains and warm-ups.
	tokens *tokenSource
	logger hclog.Logger
	// now returns the cluster time, for replicated timestamps. Waits use the monotonic clock.
	now func() time.Time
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

// jobRun is the in-memory state of one job while the current leader executes it. After a leader change, the next
// leader creates a new jobRun from the stored job.
//
// Concurrency: the goroutine that calls execute owns all fields. Index repairs use only repairPrefetches and the
// dependencies.
type jobRun struct {
	*jobDeps
	// record loads and stores the job.
	record jobRecord
	// job is the working copy. The run changes its status, and refresh updates everything else.
	job directory.Job
	// repairPrefetches limits the prefetch requests of the job's index repairs.
	repairPrefetches *semaphore.Weighted

	// saved is the status that was last stored successfully.
	saved directory.JobStatus
	// savedAt is the time of the latest attempt to store the status.
	savedAt time.Time
	// absentSince is when the job noticed that its server had lost its registration. It is zero while registered.
	absentSince time.Time
}

// execute works on a job until it finishes or ctx ends, and returns the job with its result. If ctx
// has ended, the result is meaningless and the next leader continues the job.
func (deps *jobDeps) execute(ctx context.Context, record jobRecord) directory.Job {
	job, running := record.load()
	if !running {
		job.Result = jobResultFromError(errJobEnded, &job)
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
	case registry.CommandDrain:
		err = runDrain(ctx, run)
	default:
		err = runWarm(ctx, run)
	}
	run.job.Result = jobResultFromError(err, &run.job)
	return run.job
}

// jobResultFromError converts the error that ended a job into the job's result. A nil error yields state done. A
// *jobError yields state failed with its cause. A failed request of a move is classified by failureStateAndCause.
// Any other error yields state failed with causeIncomplete.
func jobResultFromError(err error, job *directory.Job) directory.JobResult {
	result := directory.JobResult{State: registry.EventDone, Finished: nowMicros()}
	if err == nil {
		return result
	}
	result.State = registry.EventFailed
	result.Cause = causeIncomplete
	result.Message = err.Error()
	if failure, ok := errors.AsType[*jobError](err); ok {
		result.Cause = failure.cause
	}
	return result
}

// jobNoun returns the name of a kind of job in messages.
func jobNoun(kind registry.CommandKind) string {
	if kind == registry.CommandWarm {
		return "warm-up"
	}
	return string(kind)
}

// refresh reloads the stored job into r.job, to pick up changed limits and a new registration, and keeps the local
// progress. It returns an error if ctx has ended, the job was cancelled or finished elsewhere (errJobEnded), or
// checkServer fails.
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

// checkServer returns a causeServerLeft error if the job's server no longer has the registration that the job is
// bound to. A job that marks its server (a replicated drain or warm-up) tolerates this for reconnectGrace, unless
// the process is known to have ended. It also updates r.absentSince.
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
	return serverLeftError(r.job.Server.ID)
}

// serverLeftError returns the job failure, with causeServerLeft, for a server that has deregistered, expired or
// restarted.
func serverLeftError(id string) error {
	return jobErrorf(causeServerLeft, "MP server %s has left or restarted", Quote(id))
}

// sleep waits for d, and calls refresh at the start, every jobPollInterval and at the end. It returns the first
// error from refresh, so that a cancelled job stops promptly.
func (r *jobRun) sleep(ctx context.Context, d time.Duration) error {
	for deadline := time.Now().Add(d); ; {
		if err := r.refresh(ctx); err != nil {
			return err
		}
		remaining := time.Until(deadline)
		if remaining <= 0 {
			return nil
		}
		backoff.Sleep(ctx, min(remaining, jobPollInterval))
	}
}

// awaitRegistered blocks while the job's server has temporarily lost its registration. It returns an error if the
// server does not return within reconnectGrace, or if the job must stop for another reason.
func (r *jobRun) awaitRegistered(ctx context.Context) error {
	err := r.refresh(ctx)
	for err == nil && !r.absentSince.IsZero() {
		err = r.sleep(ctx, jobPollInterval)
	}
	return err
}

// save stores the job's status with the next sequence number, unless it is unchanged since the last successful save.
// The returned verdict tells whether the update was applied or rejected, for example because of a conflicting move.
// The error is errJobEnded if the job is no longer running.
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

// progressDue reports whether at least progressInterval has passed since the job last tried to store its status.
func (r *jobRun) progressDue() bool { return time.Since(r.savedAt) >= progressInterval }

// nowMicros returns the wall clock time in microseconds since the Unix epoch.
func nowMicros() registry.Micros { return registry.Micros(time.Now().UnixMicro()) }

// registrationAge returns the time since a server registered.
func registrationAge(s directory.Server) time.Duration {
	return time.Since(time.UnixMicro(int64(s.At)))
}
