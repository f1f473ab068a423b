package servers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobs"
	"github.com/kvctrl/kvctrl/coordinator/internal/jobview"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/replication/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file runs jobs while the cluster is below format level 4, and migrates them when it gets there.
// The jobs do the same work as replicated jobs, but are stored in the format of release 0.3.0. Each job is an
// operation that ends with the leader's term, and its progress is only in the leader's memory. A drain or warm-up is
// also stored as a copy mark in the server's registration metadata. A leader change therefore fails a move, and
// restarts a drain or warm-up under a new ID.

// MovesPath is the path on the peer port at which the leader reports the progress of a job below format
// level 4.
const MovesPath = "/coordinator/moves/"

// markPollInterval is how often the leader checks the copy marks.
const markPollInterval = 250 * time.Millisecond

// maxMarkAttempts is how often changeMark tries its compare-and-set on a server's copy mark before it fails.
const maxMarkAttempts = 4

// level3Jobs runs moves, drains and warm-ups while the cluster is below format level 4, that is, while replicas of
// release 0.3.0 may be members. Such a job is an operation that ends with the leader's term, and its progress is
// only in the leader's memory. A drain or warm-up is also stored as a copy mark, a record in the server's
// registration metadata, from which the next leader restarts it.
//
// Concurrency: all methods may be called from any goroutine.
type level3Jobs struct {
	// directory provides the servers and their copy marks.
	directory level3View
	runner    *jobRunner // executes the jobs, and takes them over at level 4
	// registry returns the operation records of the jobs.
	registry func() *registry.Registry
	// leader is used to request a job's progress from the leader. It may be nil.
	leader leaderrpc.Leader

	// moves runs moves as operations, and copies runs drains and warm-ups. Each has its own concurrency limit.
	moves, copies *lifecycle.Runner
	// submitting merges concurrent submissions of a move with the same event ID.
	submitting singleflight.Group
	// markLock serializes starting, cancelling and migrating drains and warm-ups. Its holder waits for the log, so
	// it is a semaphore instead of a mutex: a waiter gives up when its context ends.
	markLock *semaphore.Weighted

	// mu guards running.
	mu sync.Mutex
	// running holds the jobs that this leader is executing, with their progress, by event ID.
	running map[string]directory.Job
}

// newLevel3Jobs returns a level3Jobs with one operation runner for moves and one for drains and warm-ups. Both use
// options, with their own MaxOpen and an Ended callback that removes the finished job from memory.
func newLevel3Jobs(view level3View, runner *jobRunner, options lifecycle.Options,
	leader leaderrpc.Leader) *level3Jobs {
	l := &level3Jobs{
		directory: view,
		runner:    runner,
		registry:  options.Registry,
		leader:    leader,
		markLock:  semaphore.NewWeighted(1),
		running:   map[string]directory.Job{},
	}
	options.Ended = func(_ registry.CommandKind, event registry.Event, _ error, _ time.Duration) {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.running, event.ID)
	}
	options.MaxOpen = directory.MaxRunningMoves
	options.MaxTokens = directory.MaxMoveTokens
	l.moves = lifecycle.New(options)
	options.MaxOpen = directory.MaxRunningCopies
	l.copies = lifecycle.New(options)
	return l
}

// memoryJob is the jobs.Record of a job below format level 4. It stores the job in level3Jobs.running.
type memoryJob struct {
	// jobs owns the map that holds the job.
	jobs *level3Jobs
	// id is the job's event ID.
	id string
	// accepted is called when the target has accepted a move. It is nil for other jobs.
	accepted func()
}

// Load returns the job and whether it should keep running. For a drain or warm-up, it takes the limits from the
// server's copy mark, and returns false once the mark no longer names this job. It returns true for a move, and for
// a job whose server has left, which the planner handles.
func (m *memoryJob) Load() (directory.Job, bool) {
	m.jobs.mu.Lock()
	job := m.jobs.running[m.id]
	m.jobs.mu.Unlock()
	server, registered := m.jobs.directory.Server(job.Server.ID)
	if job.Kind == registry.CommandMove || !registered || server.Lease != job.Server.RegistrationID {
		return job, true // The run itself notices a server that has left.
	}
	mark := server.CopyMark()
	job.Copy = copySpecFromMark(mark)
	return job, mark.Event == m.id
}

// store stores the job's status in the leader's memory. It returns JobConflict and
// stores nothing if a move newly claims its source while another job may be deleting the prompt from the move's
// target. It calls m.accepted if the target has accepted the move.
func (m *memoryJob) store(status directory.JobStatus) directory.JobVerdict {
	m.jobs.mu.Lock()
	defer m.jobs.mu.Unlock()
	job := m.jobs.running[m.id]
	if status.MoveProgress.ClaimsSource && !job.MoveProgress.ClaimsSource {
		for _, other := range append(m.jobs.directory.ActiveJobs(), m.jobs.runningLocked()...) {
			if job.ConflictsWith(&other) {
				return directory.JobConflict
			}
		}
	}
	job.JobStatus = status
	m.jobs.running[m.id] = job
	if status.MoveProgress.Accepted && m.accepted != nil {
		m.accepted()
	}
	return directory.JobApplied
}

// Update implements jobs.Record.
func (m *memoryJob) Update(_ *plan.Task, status directory.JobStatus) (directory.JobVerdict, error) {
	return m.store(status), nil
}

// runningLocked returns the jobs in memory. The caller holds l.mu.
func (l *level3Jobs) runningLocked() (jobs []directory.Job) {
	for _, job := range l.running {
		jobs = append(jobs, job)
	}
	return jobs
}

// jobsInMemory returns the jobs that this leader runs below format level 4.
func (l *level3Jobs) jobsInMemory() []directory.Job {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.runningLocked()
}

// work returns the function with which a lifecycle.Runner executes job as an operation. That function adds the job
// to l.running, executes it, and converts its result to the final operation record. accepted, if not nil, is called
// once the target has accepted a move, possibly several times.
func (l *level3Jobs) work(job directory.Job, accepted func()) lifecycle.Work {
	return func(turn *lifecycle.Execution) (registry.EventFinish, error) {
		var workers []registry.WorkerRef
		for _, outcome := range jobview.Event(&job).Workers {
			workers = append(workers, outcome.WorkerRef)
		}
		if err := turn.Begin(workers); err != nil {
			return registry.EventFinish{}, err
		}
		l.mu.Lock()
		l.running[job.ID] = job
		l.mu.Unlock()

		record := &memoryJob{jobs: l, id: job.ID, accepted: accepted}
		run := jobs.New(l.runner.env, record)
		if err := l.runner.driver.Run(turn.Context(), job.ID, run); err != nil {
			run = jobs.NewFailure(l.runner.env, record)
			_ = l.runner.driver.Run(turn.Context(), job.ID, run) // A job without a result fails below.
		}
		finished := run.Job()
		if finished.Running() { // The term has ended, so the operation is recorded as interrupted.
			finished = job
			finished.Result = directory.JobResult{
				State: registry.EventFailed, Cause: jobs.CauseIncomplete, Message: context.Canceled.Error(),
			}
		}
		if _, adopted := l.directory.Job(job.ID); !adopted && turn.Context().Err() == nil {
			l.runner.env.LogResult(&finished)
		}
		// The report must fit into the event's detail, also after JSON has escaped the message.
		for len(jobview.Report(&finished)) > fsm.MaxText && finished.Result.Message != "" {
			finished.Result.Message = finished.Result.Message[:len(finished.Result.Message)/2]
		}
		event := jobview.Event(&finished)
		return registry.EventFinish{
			State:     event.State,
			Cause:     event.Cause,
			NumTokens: event.NumTokens,
			Detail:    event.Detail,
			Workers:   event.Workers,
		}, nil
	}
}

// errAccepted is the cancellation cause with which level3Jobs.move stops waiting once the target has accepted the
// prefetch. It signals success and is never returned to a caller.
var errAccepted = errors.New("the target has accepted the move")

// move starts job as an operation and returns when the target has accepted the prefetch or the move has ended. The
// move continues in the background. Concurrent calls with the same ID share one submission. m is the request from
// which job was built.
func (l *level3Jobs) move(ctx context.Context, m *Move, job directory.Job) error {
	_, err, _ := l.submitting.Do(job.ID, func() (any, error) {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		view := jobview.Event(&job)
		command := lifecycle.Job{
			ID:          job.ID,
			Kind:        job.Kind,
			Source:      view.Source,
			Dest:        view.Dest,
			Fingerprint: job.Fingerprint,
			Tokens:      job.Move.TokenCount,
		}
		_, err := l.moves.Do(ctx, command, false, func() (lifecycle.Work, error) {
			return l.work(job, func() { cancel(errAccepted) }), nil
		})
		if context.Cause(ctx) == errAccepted {
			return nil, nil
		}
		return nil, err
	})
	if failed, ok := errors.AsType[*lifecycle.CommandError](err); ok {
		return m.rejection(&failed.Event)
	}
	return err
}

// copySpecFromMark returns the rate limit, concurrency limit and time window that are stored in a server's copy
// mark.
func copySpecFromMark(mark directory.CopyMark) directory.CopySpec {
	return directory.CopySpec{BytesPerSecond: mark.Bytes, MaxRequests: mark.Requests, WindowSeconds: mark.Window}
}

// startCopy implements Commander.StartCopy below format level 4. It writes a copy mark for the drain or warm-up and
// starts the job. If a job of the same kind is running, it updates that job's limits and returns that job's ID. A
// drain replaces a warm-up. It fails for a warm-up of a drained server, for a positive MinSaved, and if too many
// jobs are running.
func (l *level3Jobs) startCopy(ctx context.Context, r *CopyRequest) (eventID string, err error) {
	if r.MinSaved != nil && *r.MinSaved > 0 {
		return "", ErrMinSavedUnsupported
	}
	drain := r.Kind == registry.CommandDrain
	err = l.changeMark(ctx, r.Server, func(mark directory.CopyMark) (directory.CopyMark, error) {
		switch {
		case mark.Drain && !drain:
			return mark, &DrainingError{ID: r.Server}
		case mark.Event != "" && mark.Drain == drain && !mark.Ended:
		case l.copies.InFlight() >= directory.MaxRunningCopies:
			return mark, fmt.Errorf("%d drains and warm-ups are running, which is the limit: %w",
				directory.MaxRunningCopies, lifecycle.ErrBusy)
		default:
			mark = directory.CopyMark{Event: r.EventID, Drain: drain}
		}
		limits := r.mergeLimits(copySpecFromMark(mark))
		mark.Bytes = limits.BytesPerSecond
		mark.Requests = limits.MaxRequests
		mark.Window = limits.WindowSeconds
		eventID = mark.Event
		return mark, nil
	})
	if err != nil {
		return "", err
	}
	l.reconcileServer(ctx, r.Server)
	return eventID, nil
}

// stopCopy removes the copy mark of server id if the mark is of the selected kind: a drain if drain is true, and
// otherwise a warm-up. That cancels the job. It also discards such a mark from the server's previous registration,
// so that the job is not resumed.
func (l *level3Jobs) stopCopy(ctx context.Context, id string, drain bool) error {
	server, err := findRegistered(l.directory, id)
	if err != nil {
		return err
	}
	if dropped := l.directory.DetachedCopyMark(id); dropped.Event != "" && dropped.Drain == drain {
		// An empty mark keeps the server's next report from bringing the dropped mark back.
		if _, err := l.proposeMark(ctx, server, "", directory.CopyMark{}); err != nil {
			return err
		}
	}
	return l.changeMark(ctx, id, func(mark directory.CopyMark) (directory.CopyMark, error) {
		if mark.Drain == drain {
			return directory.CopyMark{}, nil
		}
		return mark, nil
	})
}

// changeMark updates the copy mark of server id with compare-and-set. decide receives the current mark and returns
// the new one, and is called again after a conflict. Nothing is written if decide fails or returns the mark
// unchanged. After maxMarkAttempts conflicts, the error wraps lifecycle.ErrBusy.
func (l *level3Jobs) changeMark(ctx context.Context, id string,
	decide func(current directory.CopyMark) (directory.CopyMark, error)) error {
	for range maxMarkAttempts {
		server, err := findRegistered(l.directory, id)
		if err != nil {
			return err
		}
		current := server.CopyMark()
		next, err := decide(current)
		if err != nil || next == current {
			return err
		}
		if stored, err := l.proposeMark(ctx, server, current.Event, next); stored || err != nil {
			return err
		}
	}
	return fmt.Errorf("cannot save the drain or warm-up state of MP server %s after %d attempts "+
		"(it keeps re-registering, or its metadata is at the limit of %d bytes): %w",
		Quote(id), maxMarkAttempts, directory.MaxMetadata, lifecycle.ErrBusy)
}

// replaceMark sets the copy mark of server id to next if the current mark equals expected. Otherwise it changes
// nothing and returns nil.
func (l *level3Jobs) replaceMark(ctx context.Context, id string, expected, next directory.CopyMark) error {
	return l.changeMark(ctx, id, func(current directory.CopyMark) (directory.CopyMark, error) {
		if current == expected {
			return next, nil
		}
		return current, nil
	})
}

// proposeMark commits one log entry that sets a server's copy mark: the record in the server's metadata that it is
// being drained or warmed up, with that job's settings. The entry takes effect only if the server still has this
// registration and its current mark has the operation ID currentID ("" for no mark). stored is false if a condition
// fails or the mark does not fit into the metadata. proposeMark waits up to commitTimeout.
func (l *level3Jobs) proposeMark(ctx context.Context, server directory.Server, currentID string,
	mark directory.CopyMark) (stored bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, commitTimeout)
	defer cancel()
	applied, err := l.runner.log.Propose(ctx, coordinator.EncodeCopyMark(server.ID, server.Lease, currentID, mark))
	if err != nil {
		return false, err
	}
	return coordinator.DecodeCopyMark(applied.Result)
}

// lead is the leader task for drains and warm-ups that are stored as copy marks. Every markPollInterval, it restores
// the mark, with a new job ID, of each server that has registered again without a restart, and calls reconcileServer
// for each marked server. It runs until ctx ends.
func (l *level3Jobs) lead(ctx context.Context, _ uint64) error {
	for ctx.Err() == nil {
		for id, mark := range l.directory.ResumableCopyMarks() {
			mark.Event = NewEventID(jobKindFromMark(mark))
			mark.Ended = false
			mark.Failed = false
			_ = l.replaceMark(ctx, id, directory.CopyMark{}, mark) // The next poll retries.
		}
		for _, id := range l.directory.MarkedServers() {
			if l.markLock.Acquire(ctx, 1) != nil {
				break // The term has ended.
			}
			l.reconcileServer(ctx, id)
			l.markLock.Release(1)
		}
		backoff.Sleep(ctx, markPollInterval)
	}
	return nil
}

// reconcileServer takes the next step for the drain or warm-up in the copy mark of server id. If the job ran to
// completion, it flags a drain's mark as ended or removes a warm-up's mark. Otherwise it migrates the job if the
// cluster has reached format level 4, starts the job if it has not started, or gives it a new ID if a leader change
// interrupted it. Errors are logged, and the next poll retries. The caller holds markLock.
func (l *level3Jobs) reconcileServer(ctx context.Context, id string) {
	server, registered := l.directory.Server(id)
	mark := server.CopyMark()
	if !registered || mark.Event == "" || mark.Ended {
		return
	}
	var err error
	next := mark
	switch event, started := l.registry().Event(mark.Event); {
	case ranToCompletion(&event) && mark.Drain:
		next.Ended = true
		next.Failed = event.State == registry.EventFailed
	case ranToCompletion(&event):
		next = directory.CopyMark{}
	case l.directory.KnowsLevel4():
		err = l.adopt(ctx, id)
	case !started:
		job := l.jobFromMark(id, mark)
		command := lifecycle.Job{ID: job.ID, Kind: job.Kind, Source: registry.Target{Instance: id}}
		_, err = l.copies.Do(ctx, command, true, func() (lifecycle.Work, error) { return l.work(job, nil), nil })
	case event.State.Final():
		next.Event = NewEventID(jobKindFromMark(mark)) // The previous leader was lost.
	}
	if next != mark {
		err = l.replaceMark(ctx, id, mark, next)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, lifecycle.ErrNotLeading) {
		l.runner.env.Logger.Warn("cannot resume the drain or warm-up of an MP server; will retry",
			"instance", id, "event_id", mark.Event, "error", err)
	}
}

// ranToCompletion reports whether the operation record of a drain or warm-up shows that the job ended with its own
// result, either success or failure. It returns false if the record is empty, the job is still running, or a leader
// change interrupted the job or kept it from starting.
func ranToCompletion(event *registry.Event) bool {
	return event.ID != "" && event.State.Final() && event.State != registry.EventInterrupted &&
		event.Cause != lifecycle.CauseUnsent
}

// jobFromMark builds the drain or warm-up job that a copy mark describes, bound to the current process of server id
// and created now. It stores nothing.
func (l *level3Jobs) jobFromMark(id string, mark directory.CopyMark) directory.Job {
	process, _ := l.directory.Process(id)
	return directory.Job{
		ID:      mark.Event,
		Kind:    jobKindFromMark(mark),
		Created: l.runner.timestamp(),
		Server:  process,
		Copy:    copySpecFromMark(mark),
	}
}

// adopt turns a server's running level 3 drain or warm-up, if it has one, into a replicated job with the
// same ID. The entry also removes the level 3 mark, which ends the work on the old record.
func (l *level3Jobs) adopt(ctx context.Context, id string) error {
	server, _ := l.directory.Server(id)
	mark := server.CopyMark()
	event, started := l.registry().Event(mark.Event)
	if mark.Event == "" || mark.Ended || ranToCompletion(&event) {
		return nil
	}
	job := l.jobFromMark(id, mark)
	if started {
		job.Created = event.Created
	}
	l.mu.Lock()
	job.CopyProgress = l.running[job.ID].CopyProgress
	l.mu.Unlock()
	return l.runner.create(ctx, job)
}

// fetchProgressFromLeader requests the progress of the job eventID from the leader and decodes it into into, which
// must be a *Moved or a *Copied. If the leader does not respond or is not running the job, into is unchanged.
func (l *level3Jobs) fetchProgressFromLeader(ctx context.Context, eventID string, into any) {
	if l.leader == nil {
		return
	}
	if report, err := leaderrpc.Call(ctx, l.leader, MovesPath, []byte(eventID), l.report); err == nil {
		_ = json.Unmarshal(report, into)
	}
}

// report returns the progress of the job eventID as JSON, in the form of Moved or Copied. It returns "{}" if this
// leader is not running the job. The error is always nil.
func (l *level3Jobs) report(eventID []byte) ([]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	job, running := l.running[string(eventID)]
	if !running {
		return []byte("{}"), nil
	}
	return jobview.Report(&job), nil
}

// PeerHandler returns the HTTP handler for MovesPath on the peer port. Followers call it on the leader to get the
// progress of a job below format level 4. Options.Leader must be set.
func (c *Commander) PeerHandler() http.Handler {
	return leaderrpc.Handler(c.opts.Leader.IsLeader, fsm.MaxName, c.level3.report)
}
