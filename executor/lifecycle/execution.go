package lifecycle

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/replication/statecheck"
	"github.com/kvctrl/kvctrl/registry"
)

// Execution is a running command.
type Execution struct {
	runner *Runner
	ctx    context.Context
	term   uint64
	job    Job

	checker statecheck.Checker     // from the entry that created the event; may be nil
	effects *registry.EventEffects // from the last call of Record, or nil

	created chan struct{} // closed once the event is in the log; may stay open if the command fails
	done    chan struct{}
	event   *registry.Event // event and err are set before done is closed; a pointer keeps Execution comparable
	err     error
}

// Context ends when leadership is lost. The command must then end, too.
func (e *Execution) Context() context.Context { return e.ctx }

// CheckDeletes returns an error if the command must not delete cached data, because the replicas' states have diverged.
func (e *Execution) CheckDeletes() error {
	if e.checker == nil {
		return nil
	}
	return e.checker.CheckDeletes()
}

// run executes the command, on a goroutine that Lead waits for.
func (e *Execution) run(task Task) {
	r, began := e.runner, e.runner.opts.Now()
	event, err := e.execute(task)
	e.event = &event
	e.err = err
	took := time.Duration(0)
	select {
	case <-e.created:
		if e.event.State.Final() {
			took = r.opts.Now().Sub(began)
		}
	default:
	}
	r.mu.Lock()
	delete(r.executions, e.job.ID)
	r.limits.release(e.job)
	r.mu.Unlock()
	if r.opts.Ended != nil {
		r.opts.Ended(e.job.Kind, event, err, took)
	}
	close(e.done)
}

// execute runs steps 2 to 4 of the package comment.
func (e *Execution) execute(task Task) (registry.Event, error) {
	j := e.job
	blank := registry.Event{ID: j.ID, Kind: j.Kind}
	applied, err := e.propose(fsm.EncodeCreateEvent(registry.EventCreate{
		ID: j.ID, Kind: j.Kind, Source: j.Source, Dest: j.Dest,
		Fingerprint: j.Fingerprint, Tokens: j.Tokens, Term: e.term, At: e.now(),
	}))
	switch {
	case errors.Is(err, ErrOutcomeUnknown):
		return e.abandon(err)
	case err != nil: // the event was not created
		return blank, err
	}
	switch created, ok := applied.Result.(registry.EventCreateResult); {
	case !ok:
		return blank, fmt.Errorf("bug: creating an event returned %T", applied.Result)
	case created.Refused != "":
		return blank, fmt.Errorf("%s: %w", created.Refused, ErrBusy)
	case created.Existing:
		return created.Event, errorOf(j, created.Event)
	}
	e.checker = applied.Checker
	close(e.created)

	finish, err := e.runGuarded(task)
	if err != nil {
		return e.abandon(err)
	}
	ev, err := e.finish(finish)
	if e.effects != nil { // The client gets them even if the log does not.
		ev.Warnings, ev.Remaining = e.effects.Warnings, e.effects.Remaining
	}
	if err == nil && finish.Cause != "" {
		e.runner.opts.Logger.Info("cache command did not succeed", "event_id", ev.ID, "state", string(ev.State),
			"kind", string(j.Kind), "instance", j.Source.Instance, "detail", ev.Detail)
		err = &CommandError{ev}
	}
	return ev, err
}

// runGuarded executes a task. After a panic, the command ends as interrupted, because it may have been sent.
func (e *Execution) runGuarded(task Task) (finish registry.EventFinish, err error) {
	opts := &e.runner.opts
	panicked := opts.Panics.Run(opts.Logger, string(e.job.Kind), func() { finish, err = task.Execute(e) })
	if panicked == nil {
		return finish, err
	}
	ev, _ := opts.Registry().Event(e.job.ID)
	for i := range ev.Workers {
		ev.Workers[i].State = registry.EventInterrupted
	}
	return registry.EventFinish{
		State: registry.EventInterrupted, Cause: string(registry.EventInterrupted), Workers: ev.Workers,
		Detail: fmt.Sprintf("%s may or may not have run: %v", e.job.Kind, panicked),
	}, nil
}

// Record commits the command's side effects, and fills in their ID and term. Below registry.Level8 it commits nothing,
// and only the waiting clients get the warnings.
func (e *Execution) Record(effects registry.EventEffects) error {
	effects.ID, effects.Term = e.job.ID, e.term
	e.effects = &effects
	if e.runner.opts.Registry().Level() < registry.Level8 {
		return nil
	}
	applied, err := e.propose(fsm.EncodeEventEffects(effects))
	if refusal, refused := applied.Result.(error); refused {
		return refusal
	}
	return err
}

// pauseLimit is how long committing the entry "running" may take before this replica
// checks again that it leads. Another replica can lead 0.5 to 1 s after this process was
// paused.
const pauseLimit = time.Second

// Begin commits the entry "running". If it returns no error, workers may receive the
// command from now on, and this replica was the leader a moment ago. If the process was
// paused meanwhile, it may have been deposed without knowing it yet, so it proposes the
// entry again before anything is sent.
func (e *Execution) Begin(workers []registry.WorkerRef) error {
	entry := fsm.EncodeRunEvent(registry.EventRun{ID: e.job.ID, Term: e.term, Workers: workers, At: e.now()})
	for {
		began := e.runner.opts.Now()
		if _, err := e.propose(entry); err != nil {
			return err
		}
		// The state machine refuses the entry if the event is running already, which does no harm, or if
		// the next leader has interrupted it.
		ev, ok := e.runner.opts.Registry().Event(e.job.ID)
		if !ok || ev.State != registry.EventRunning || ev.Term != e.term {
			return fmt.Errorf("the event is now %q in term %d: %w", ev.State, ev.Term, ErrNotLeading)
		}
		if e.runner.opts.Now().Sub(began) <= pauseLimit {
			return nil
		}
	}
}

// abandon finishes an operation as failed before anything was sent to a worker.
func (e *Execution) abandon(why error) (registry.Event, error) {
	why = fmt.Errorf("event %q: nothing was sent: %w", e.job.ID, why)
	ev, err := e.finish(registry.EventFinish{State: registry.EventFailed, Cause: CauseUnsent, Detail: why.Error()})
	if err != nil {
		return ev, err
	}
	return ev, why
}

// finish commits the end of the event and returns the event as it is in the log. It keeps
// trying while this replica leads, because the event would otherwise stay open for the
// rest of the term. It returns a *CommandError if the event has already ended
// differently: another leader has interrupted it, and this replica leads again and has
// not noticed.
func (e *Execution) finish(f registry.EventFinish) (registry.Event, error) {
	f.ID, f.Term, f.At = e.job.ID, e.term, e.now()
	ev := registry.Event{ID: e.job.ID, Kind: e.job.Kind, Source: e.job.Source, Dest: e.job.Dest,
		State: registry.EventRunning, Workers: f.Workers}
	for {
		// A refusal by the state means that an earlier attempt was committed after all, or that the
		// event was never created. In both cases there is nothing left to write.
		_, err := cluster.Commit(e.ctx, func(ctx context.Context) (cluster.Applied, error) {
			return e.proposeOnce(ctx, fsm.EncodeFinishEvent(f))
		})
		if err == nil {
			break
		}
		if !errors.Is(err, cluster.ErrTooLarge) || !shrinkEntry(&f) {
			return ev, fmt.Errorf("event %q: %w", e.job.ID, ErrOutcomeUnknown)
		}
	}
	if logged, ok := e.runner.opts.Registry().Event(e.job.ID); !ok {
		ev.State, ev.NumTokens, ev.Cause, ev.Detail, ev.Workers = f.State, f.NumTokens, f.Cause, f.Detail, f.Workers
	} else if ev = logged; ev.State != f.State {
		return ev, &CommandError{ev}
	}
	return ev, nil
}

// shrinkEntry makes the final entry of a command with very many workers smaller. It removes the workers' error texts
// or, if there are none, their outcomes. It reports whether it removed anything.
func shrinkEntry(f *registry.EventFinish) bool {
	if slices.ContainsFunc(f.Workers, func(w registry.WorkerOutcome) bool { return w.Error != "" }) {
		for i := range f.Workers {
			f.Workers[i].Error = ""
		}
		return true
	}
	some := len(f.Workers) > 0
	f.Workers = nil
	return some
}

// proposeOnce proposes an entry without retries, and waits for at most Options.LogWait.
func (e *Execution) proposeOnce(ctx context.Context, entry []byte) (cluster.Applied, error) {
	ctx, cancel := context.WithTimeout(ctx, e.runner.opts.LogWait)
	defer cancel()
	return e.runner.opts.Log.Propose(ctx, entry)
}

// propose commits an entry of this leadership. If it returns an error, the entry may be
// in the log only if the error is ErrOutcomeUnknown.
func (e *Execution) propose(entry []byte) (cluster.Applied, error) {
	applied, err := e.proposeOnce(e.ctx, entry)
	is := func(targets ...error) bool {
		return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
	}
	switch {
	case err == nil:
		return applied, nil
	case is(cluster.ErrUnknownOutcome):
		return applied, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	case is(cluster.ErrTooLarge, cluster.ErrInvalid):
		return applied, err
	case is(cluster.ErrNotLeader, cluster.ErrNoLeader, cluster.ErrStopped, context.Cause(e.ctx)):
		return applied, fmt.Errorf("%w: %w", ErrNotLeading, err)
	case is(cluster.ErrBusy, context.DeadlineExceeded):
		return applied, fmt.Errorf("%w: %w", ErrBusy, err)
	default:
		return applied, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
}

func (e *Execution) now() registry.Micros { return registry.Micros(e.runner.opts.Now().UnixMicro()) }
