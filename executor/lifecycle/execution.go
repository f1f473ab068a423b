package lifecycle

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// Execution is a command that is being carried out.
type Execution struct {
	of   *Runner
	ctx  context.Context
	term uint64
	job  Job

	created chan struct{} // closed once the event is in the log; may stay open if the command fails
	done    chan struct{}
	event   *registry.Event // event and err are set before done is closed; a pointer keeps Turn comparable
	err     error
}

// Context ends when leadership is lost. The command must then end, too.
func (t *Execution) Context() context.Context { return t.ctx }

// run carries the command out, on a goroutine that Lead waits for.
func (t *Execution) run(work Work) {
	x, began := t.of, t.of.opts.Now()
	event, err := t.carryOut(work)
	t.event = &event
	t.err = err
	took := time.Duration(0)
	select {
	case <-t.created:
		if t.event.State.Final() {
			took = x.opts.Now().Sub(began)
		}
	default:
	}
	x.mu.Lock()
	delete(x.turns, t.job.ID)
	x.tokens -= t.job.Tokens
	x.mu.Unlock()
	if x.opts.Ended != nil {
		x.opts.Ended(t.job.Kind, event, err, took)
	}
	close(t.done)
}

// carryOut does steps 2 to 4 of the package comment.
func (t *Execution) carryOut(work Work) (registry.Event, error) {
	j := t.job
	blank := registry.Event{ID: j.ID, Kind: j.Kind}
	result, err := t.propose(fsm.EncodeCreateEvent(registry.EventCreate{
		ID: j.ID, Kind: j.Kind, Source: j.Source, Dest: j.Dest,
		Fingerprint: j.Fingerprint, Tokens: j.Tokens, Term: t.term, At: t.now(),
	}))
	switch {
	case errors.Is(err, ErrOutcomeUnknown):
		return t.abandon(err)
	case err != nil: // the event was not created
		return blank, err
	}
	switch created, ok := result.(registry.EventCreateResult); {
	case !ok:
		return blank, fmt.Errorf("bug: creating an event returned %T", result)
	case created.Refused != "":
		return blank, fmt.Errorf("%s: %w", created.Refused, ErrBusy)
	case created.Existing:
		return created.Event, errorOf(j, created.Event)
	}
	close(t.created)

	finish, err := work(t)
	if err != nil {
		return t.abandon(err)
	}
	ev, err := t.finish(finish)
	if err == nil && finish.Cause != "" {
		t.of.opts.Logger.Info("cache command did not succeed", "event_id", ev.ID, "state", string(ev.State),
			"instance", j.Source.Instance, "detail", ev.Detail)
		err = &CommandError{ev}
	}
	return ev, err
}

// pauseLimit is how long committing the entry "running" may take before this replica
// checks again that it leads. Another replica can lead 0.5 to 1 s after this process was
// paused.
const pauseLimit = time.Second

// Begin commits the entry "running". If it returns no error, workers may receive the
// command from now on, and this replica was the leader a moment ago. If the process was
// paused meanwhile, it may have been deposed without knowing it yet, so it proposes the
// entry again before anything is sent.
func (t *Execution) Begin(workers []registry.WorkerRef) error {
	entry := fsm.EncodeRunEvent(registry.EventRun{ID: t.job.ID, Term: t.term, Workers: workers, At: t.now()})
	for {
		began := t.of.opts.Now()
		if _, err := t.propose(entry); err != nil {
			return err
		}
		// The state machine refuses the entry if the event is running already, which does no harm, or if
		// the next leader has interrupted it.
		ev, ok := t.of.opts.Registry().Event(t.job.ID)
		if !ok || ev.State != registry.EventRunning || ev.Term != t.term {
			return fmt.Errorf("the event is now %q in term %d: %w", ev.State, ev.Term, ErrNotLeading)
		}
		if t.of.opts.Now().Sub(began) <= pauseLimit {
			return nil
		}
	}
}

// abandon closes an event whose command was not sent to any worker.
func (t *Execution) abandon(why error) (registry.Event, error) {
	why = fmt.Errorf("event %q: nothing was sent: %w", t.job.ID, why)
	ev, err := t.finish(registry.EventFinish{State: registry.EventFailed, Cause: CauseUnsent, Detail: why.Error()})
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
func (t *Execution) finish(f registry.EventFinish) (registry.Event, error) {
	f.ID, f.Term, f.At = t.job.ID, t.term, t.now()
	ev := registry.Event{ID: t.job.ID, Kind: t.job.Kind, Source: t.job.Source, Dest: t.job.Dest,
		State: registry.EventRunning, Workers: f.Workers}
	for {
		// A refusal by the state means that an earlier attempt was committed after all, or that the
		// event was never created. In both cases there is nothing left to write.
		_, err := cluster.Commit(t.ctx, func(ctx context.Context) (cluster.Applied, error) {
			return t.attempt(ctx, fsm.EncodeFinishEvent(f))
		})
		if err == nil {
			break
		}
		if !errors.Is(err, cluster.ErrTooLarge) || !shorten(&f) {
			return ev, fmt.Errorf("event %q: %w", t.job.ID, ErrOutcomeUnknown)
		}
	}
	if logged, ok := t.of.opts.Registry().Event(t.job.ID); !ok {
		ev.State, ev.NumTokens, ev.Cause, ev.Detail, ev.Workers = f.State, f.NumTokens, f.Cause, f.Detail, f.Workers
	} else if ev = logged; ev.State != f.State {
		return ev, &CommandError{ev}
	}
	return ev, nil
}

// shorten makes the end of a command with very many workers fit into an entry. It removes
// first the workers' error texts, then their outcomes, and reports whether there was
// anything to remove.
func shorten(f *registry.EventFinish) bool {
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

// attempt proposes an entry once.
func (t *Execution) attempt(ctx context.Context, entry []byte) (cluster.Applied, error) {
	ctx, cancel := context.WithTimeout(ctx, t.of.opts.LogWait)
	defer cancel()
	return t.of.opts.Log.Propose(ctx, entry)
}

// propose commits an entry of this leadership. If it returns an error, the entry may be
// in the log only if the error is ErrOutcomeUnknown.
func (t *Execution) propose(entry []byte) (any, error) {
	applied, err := t.attempt(t.ctx, entry)
	is := func(targets ...error) bool {
		return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
	}
	switch {
	case err == nil:
		return applied.Result, nil
	case is(cluster.ErrUnknownOutcome):
		return nil, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	case is(cluster.ErrTooLarge, cluster.ErrInvalid):
		return nil, err
	case is(cluster.ErrNotLeader, cluster.ErrNoLeader, cluster.ErrStopped, context.Cause(t.ctx)):
		return nil, fmt.Errorf("%w: %w", ErrNotLeading, err)
	case is(cluster.ErrBusy, context.DeadlineExceeded):
		return nil, fmt.Errorf("%w: %w", ErrBusy, err)
	default:
		return nil, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
}

func (t *Execution) now() registry.Micros { return registry.Micros(t.of.opts.Now().UnixMicro()) }
