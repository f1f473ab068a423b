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
	"github.com/kvctrl/kvctrl/coordinator/internal/jobview"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

// This file runs jobs while the cluster is below format level 4, and migrates them when it gets there.
// The jobs do the same work, but are recorded as release 0.3.0 does it: each is an event of one term,
// its progress is in the leader's memory, and a drain or warm-up is a mark in the server's metadata.
// So a leader change fails a move, and gives a drain or warm-up a new ID.

// MovesPath is the path on the peer port at which the leader reports the progress of a job below format
// level 4.
const MovesPath = "/coordinator/moves/"

// maxMarkAttempts limits how often a change of a server's mark is tried.
const maxMarkAttempts = 4

// level3Jobs runs jobs below format level 4.
//
// Concurrency: all methods may be called from any goroutine.
type level3Jobs struct {
	directory  level3View
	reconciler *jobReconciler // executes the jobs, and takes them over at level 4
	registry   func() *registry.Registry
	leader     leaderrpc.Leader

	moves, copies *lifecycle.Runner
	submitting    singleflight.Group // moves, by event ID
	// changingMarks keeps a drain or warm-up from being adopted while it is started or cancelled. Its
	// holder waits for the log, so it is a semaphore: a waiter gives up when its context ends.
	changingMarks *semaphore.Weighted

	mu      sync.Mutex
	running map[string]directory.Job // by event ID
}

func newLevel3Jobs(view level3View, reconciler *jobReconciler, options lifecycle.Options,
	leader leaderrpc.Leader) *level3Jobs {
	l := &level3Jobs{
		directory:     view,
		reconciler:    reconciler,
		registry:      options.Registry,
		leader:        leader,
		changingMarks: semaphore.NewWeighted(1),
		running:       map[string]directory.Job{},
	}
	options.Ended = func(_ registry.CommandKind, event registry.Event, _ error, _ time.Duration) {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.running, event.ID)
	}
	options.MaxOpen = directory.MaxRunningMoves
	l.moves = lifecycle.New(options)
	options.MaxOpen = directory.MaxRunningCopies
	l.copies = lifecycle.New(options)
	return l
}

// memoryJob is the jobRecord of a job in the leader's memory.
type memoryJob struct {
	jobs *level3Jobs
	id   string
	// accepted is called when the target has accepted a move. It is nil for other jobs.
	accepted func()
}

func (m *memoryJob) load() (directory.Job, bool) {
	m.jobs.mu.Lock()
	job := m.jobs.running[m.id]
	m.jobs.mu.Unlock()
	server, registered := m.jobs.directory.Server(job.Server.ID)
	if job.Kind == registry.CommandMove || !registered || server.Lease != job.Server.RegistrationID {
		return job, true // The run itself notices a server that has left.
	}
	mark := server.Copying()
	job.Copy = limitsOf(mark)
	return job, mark.Event == m.id
}

func (m *memoryJob) update(_ context.Context, status directory.JobStatus) (directory.JobVerdict, error) {
	m.jobs.mu.Lock()
	defer m.jobs.mu.Unlock()
	job := m.jobs.running[m.id]
	if status.MoveProgress.ClaimsSource && !job.MoveProgress.ClaimsSource {
		for _, other := range append(m.jobs.directory.ActiveJobs(), m.jobs.runningLocked()...) {
			if job.ConflictsWith(&other) {
				return directory.JobConflict, nil
			}
		}
	}
	job.JobStatus = status
	m.jobs.running[m.id] = job
	if status.MoveProgress.Accepted && m.accepted != nil {
		m.accepted()
	}
	return directory.JobApplied, nil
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

// work returns the function that runs a job as an event of this term.
func (l *level3Jobs) work(job directory.Job, accepted func()) lifecycle.Work {
	return func(turn *lifecycle.Turn) (registry.EventFinish, error) {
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

		finished := l.reconciler.execute(turn.Context(), &memoryJob{jobs: l, id: job.ID, accepted: accepted})
		if _, adopted := l.directory.Job(job.ID); !adopted && turn.Context().Err() == nil {
			l.reconciler.logResult(&finished)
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

// errAccepted ends the wait for a move that the target has accepted.
var errAccepted = errors.New("the target has accepted the move")

// move starts a move, and returns when the target has accepted it.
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

func limitsOf(mark directory.Copying) directory.CopySpec {
	return directory.CopySpec{BytesPerSecond: mark.Bytes, MaxRequests: mark.Requests, WindowSeconds: mark.Window}
}

// startCopy is Commander.StartCopy below format level 4.
func (l *level3Jobs) startCopy(ctx context.Context, r *CopyRequest) (eventID string, err error) {
	if r.MinSaved != nil && *r.MinSaved > 0 {
		return "", ErrMinSavedUnsupported
	}
	drain := r.Kind == registry.CommandDrain
	err = l.changeMark(ctx, r.Server, func(mark directory.Copying) (directory.Copying, error) {
		switch {
		case mark.Drain && !drain:
			return mark, &DrainingError{ID: r.Server}
		case mark.Event != "" && mark.Drain == drain && !mark.Ended:
		case l.copies.Open() >= directory.MaxRunningCopies:
			return mark, fmt.Errorf("%d drains and warm-ups are running, which is the limit: %w",
				directory.MaxRunningCopies, lifecycle.ErrBusy)
		default:
			mark = directory.Copying{Event: r.EventID, Drain: drain}
		}
		limits := r.applyTo(limitsOf(mark))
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

// stopCopy removes a server's level 3 mark of a drain, or else of a warm-up.
func (l *level3Jobs) stopCopy(ctx context.Context, id string, drain bool) error {
	server, err := findRegistered(l.directory, id)
	if err != nil {
		return err
	}
	if dropped := l.directory.Dropped(id); dropped.Event != "" && dropped.Drain == drain {
		// An empty mark keeps the server's next report from bringing the dropped mark back.
		if _, err := l.proposeMark(ctx, server, "", directory.Copying{}); err != nil {
			return err
		}
	}
	return l.changeMark(ctx, id, func(mark directory.Copying) (directory.Copying, error) {
		if mark.Drain == drain {
			return directory.Copying{}, nil
		}
		return mark, nil
	})
}

// changeMark replaces a server's mark by the result of decide, with compare-and-set.
func (l *level3Jobs) changeMark(ctx context.Context, id string,
	decide func(current directory.Copying) (directory.Copying, error)) error {
	for range maxMarkAttempts {
		server, err := findRegistered(l.directory, id)
		if err != nil {
			return err
		}
		current := server.Copying()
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

// replaceMark sets a server's mark if the current mark is the expected one.
func (l *level3Jobs) replaceMark(ctx context.Context, id string, expected, next directory.Copying) error {
	return l.changeMark(ctx, id, func(current directory.Copying) (directory.Copying, error) {
		if current == expected {
			return next, nil
		}
		return current, nil
	})
}

func (l *level3Jobs) proposeMark(ctx context.Context, server directory.Server, currentID string,
	mark directory.Copying) (stored bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, logWait)
	defer cancel()
	applied, err := l.reconciler.log.Propose(ctx, coordinator.EncodeCopyMark(server.ID, server.Lease, currentID, mark))
	if err != nil {
		return false, err
	}
	return coordinator.DecodeCopyMark(applied.Result)
}

// lead is a leader task. It runs the drains and warm-ups that level 3 marks describe, and restores the
// mark of a server that has registered again without a restart.
func (l *level3Jobs) lead(ctx context.Context, _ uint64) error {
	for ctx.Err() == nil {
		for id, mark := range l.directory.CutOff() {
			mark.Event = NewEventID(kindOf(mark))
			mark.Ended = false
			mark.Failed = false
			_ = l.replaceMark(ctx, id, directory.Copying{}, mark) // The next poll retries.
		}
		for _, id := range l.directory.AllCopying() {
			if l.changingMarks.Acquire(ctx, 1) != nil {
				break // The term has ended.
			}
			l.reconcileServer(ctx, id)
			l.changingMarks.Release(1)
		}
		backoff.For(ctx, jobPollInterval)
	}
	return nil
}

// reconcileServer starts the job that a server's level 3 mark describes, or records its end in the mark.
func (l *level3Jobs) reconcileServer(ctx context.Context, id string) {
	server, registered := l.directory.Server(id)
	mark := server.Copying()
	if !registered || mark.Event == "" || mark.Ended {
		return
	}
	var err error
	next := mark
	switch event, started := l.registry().Event(mark.Event); {
	case hasVerdict(&event) && mark.Drain:
		next.Ended = true
		next.Failed = event.State == registry.EventFailed
	case hasVerdict(&event):
		next = directory.Copying{}
	case l.directory.KnowsLevel4():
		err = l.adopt(ctx, id)
	case !started:
		job := l.jobOf(id, mark)
		command := lifecycle.Job{ID: job.ID, Kind: job.Kind, Source: registry.Target{Instance: id}}
		_, err = l.copies.Do(ctx, command, true, func() (lifecycle.Work, error) { return l.work(job, nil), nil })
	case event.State.Final():
		next.Event = NewEventID(kindOf(mark)) // The previous leader was lost.
	}
	if next != mark {
		err = l.replaceMark(ctx, id, mark, next)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, lifecycle.ErrNotLeading) {
		l.reconciler.logger.Warn("cannot resume the drain or warm-up of an MP server; will retry",
			"instance", id, "event_id", mark.Event, "error", err)
	}
}

// hasVerdict reports whether the event of a drain or warm-up has finished by itself, rather than because
// its leader was lost.
func hasVerdict(event *registry.Event) bool {
	return event.ID != "" && event.State.Final() && event.State != registry.EventInterrupted &&
		event.Cause != lifecycle.CauseUnsent
}

// jobOf returns the job that a server's level 3 mark describes.
func (l *level3Jobs) jobOf(id string, mark directory.Copying) directory.Job {
	process, _ := l.directory.Process(id)
	return directory.Job{
		ID:      mark.Event,
		Kind:    kindOf(mark),
		Created: nowMicros(),
		Server:  process,
		Copy:    limitsOf(mark),
	}
}

// adopt turns a server's running level 3 drain or warm-up, if it has one, into a replicated job with the
// same ID. The entry also removes the level 3 mark, which ends the work on the old record.
func (l *level3Jobs) adopt(ctx context.Context, id string) error {
	server, _ := l.directory.Server(id)
	mark := server.Copying()
	event, started := l.registry().Event(mark.Event)
	if mark.Event == "" || mark.Ended || hasVerdict(&event) {
		return nil
	}
	job := l.jobOf(id, mark)
	if started {
		job.Created = event.Created
	}
	l.mu.Lock()
	job.CopyProgress = l.running[job.ID].CopyProgress
	l.mu.Unlock()
	return l.reconciler.create(ctx, job)
}

// askLeader fills a Moved or Copied with the progress in the leader's memory, if the leader responds.
func (l *level3Jobs) askLeader(ctx context.Context, eventID string, into any) {
	if l.leader == nil {
		return
	}
	if report, err := leaderrpc.Call(ctx, l.leader, MovesPath, []byte(eventID), l.report); err == nil {
		_ = json.Unmarshal(report, into)
	}
}

// report returns the progress of a job in memory. It is empty if the job has not started or has ended.
func (l *level3Jobs) report(eventID []byte) ([]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	job, running := l.running[string(eventID)]
	if !running {
		return []byte("{}"), nil
	}
	return jobview.Report(&job), nil
}

// PeerHandler serves MovesPath for the other replicas.
func (c *Commander) PeerHandler() http.Handler {
	return leaderrpc.Handler(c.opts.Leader.IsLeader, fsm.MaxName, c.level3.report)
}
