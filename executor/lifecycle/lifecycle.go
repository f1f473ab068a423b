package lifecycle

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/registry"
)

// Log commits the entries of commands; *cluster.Node implements it.
type Log = cluster.Log

// Options are the dependencies and limits of a Runner. All are required but Ended.
type Options struct {
	Log      Log
	Registry func() *registry.Registry // called for each command
	Logger   hclog.Logger
	LogWait  time.Duration // the longest wait for an entry to be committed
	MaxOpen  int           // open commands; more are refused with ErrBusy
	// MaxTokens limits the tokens of open commands; more are refused with ErrBusy. A single
	// command may exceed the limit if no other open command has tokens.
	MaxTokens int64
	Now       func() time.Time
	// Ended is told of each command's end, with the time from its creation to its end in the
	// log, or 0 if it was not created here or has not ended there.
	Ended func(kind registry.CommandKind, ev registry.Event, err error, took time.Duration)
}

// Runner runs commands while this replica leads.
type Runner struct {
	opts    Options
	running sync.WaitGroup // commands of this term

	mu     sync.Mutex
	ctx    context.Context       // ends when leadership is lost
	term   uint64                // 0 while this replica does not lead
	turns  map[string]*Execution // open commands of this term, by event id
	tokens int64                 // of turns
}

// Job is a command as the log knows it.
type Job struct {
	ID           string
	Kind         registry.CommandKind
	Source, Dest registry.Target
	Fingerprint  [16]byte // differs for another command with the same id
	Tokens       int64    // how many the command names
}

// Work carries out a command whose event is in the log, and returns how it ended: everything
// in the entry but the id, the term and the time. After an error, nothing was sent.
type Work func(t *Execution) (registry.EventFinish, error)

// New creates a runner. It runs commands once Lead is called.
func New(o Options) *Runner { return &Runner{opts: o, turns: map[string]*Execution{}} }

// Lead allows commands to run until ctx ends, and returns when all running commands have
// ended. It is a cluster.LeaderTask, so terms do not overlap.
func (x *Runner) Lead(ctx context.Context, term uint64) error {
	x.lead(ctx, term)
	<-ctx.Done()
	x.lead(ctx, 0)
	x.running.Wait()
	return nil
}

func (x *Runner) lead(ctx context.Context, term uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.ctx, x.term = ctx, term
}

// Leading returns the term in which this replica runs commands, or 0.
func (x *Runner) Leading() uint64 {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.term
}

// InFlight returns the number of running commands.
func (x *Runner) InFlight() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.turns)
}

// Do runs a command and returns its event. plan is called unless the event id is known; its
// error is returned, and then nothing is logged. Do waits for the outcome unless detach is set
// or ctx ends. The command itself continues in both cases.
//
// Errors: *ConflictError, ErrNotLeading and ErrBusy mean that nothing was sent. *CommandError
// contains an event that ended in a state other than done. After ErrOutcomeUnknown or ctx's
// own error, the outcome is open; the returned event contains the id under which it can be
// looked up later.
//
// If leadership is lost, Do returns at once: with ErrNotLeading if there is no event, and
// with ErrOutcomeUnknown otherwise. The same command with the same id returns the outcome
// at the next leader. A command that this leader had begun returns a *CommandError with
// an interrupted event there. A command that never got into the log is carried out.
func (x *Runner) Do(ctx context.Context, j Job, detach bool, plan func() (Work, error)) (registry.Event, error) {
	t, ev, err := x.start(j, plan)
	if t == nil {
		return ev, err
	}
	var created chan struct{}
	if detach {
		created = t.created
	}
	select {
	case <-t.done:
		return *t.event, t.err
	case <-created:
		if ev, ok := x.opts.Registry().Event(j.ID); ok {
			return ev, nil
		}
		return registry.Event{ID: j.ID, Kind: j.Kind, State: registry.EventPending}, nil
	case <-ctx.Done():
		return registry.Event{ID: j.ID, Kind: j.Kind, State: registry.EventRunning}, ctx.Err()
	}
}

// start begins a command, or returns the running one with its event id. If there is none and the event is
// known, it returns that.
func (x *Runner) start(j Job, plan func() (Work, error)) (t *Execution, ev registry.Event, err error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.term == 0 || x.ctx.Err() != nil {
		return nil, ev, ErrNotLeading
	}
	if t := x.turns[j.ID]; t != nil {
		if t.job.Fingerprint != j.Fingerprint {
			return nil, ev, &ConflictError{Event: registry.Event{ID: j.ID, Kind: j.Kind, Source: j.Source}}
		}
		return t, ev, nil
	}
	if ev, known := x.opts.Registry().Event(j.ID); known {
		return nil, ev, errorOf(j, ev)
	}
	work, err := plan()
	if err != nil {
		return nil, ev, err
	}
	if len(x.turns) >= x.opts.MaxOpen {
		return nil, ev, fmt.Errorf("%d commands are in progress, which is the limit: %w", len(x.turns), ErrBusy)
	}
	if x.tokens > 0 && x.tokens+j.Tokens > x.opts.MaxTokens {
		return nil, ev,
			fmt.Errorf("commands in progress contain %d tokens, and %d more would exceed the limit of %d: %w",
				x.tokens, j.Tokens, x.opts.MaxTokens, ErrBusy)
	}
	t = &Execution{of: x, ctx: x.ctx, term: x.term, job: j, created: make(chan struct{}), done: make(chan struct{})}
	x.turns[j.ID] = t
	x.tokens += j.Tokens
	x.running.Go(func() { t.run(work) }) // ends with the last deadline of the command or with x.ctx
	return t, ev, nil
}

// errorOf returns the error of a command whose event is in the log and not running here.
func errorOf(j Job, ev registry.Event) error {
	switch {
	case ev.Kind != j.Kind || ev.Fingerprint != j.Fingerprint:
		return &ConflictError{Event: ev}
	case ev.State == registry.EventDone:
		return nil
	case ev.State.Final():
		return &CommandError{ev}
	}
	// The event is from this term, and its goroutine has just ended without committing the last entry.
	return fmt.Errorf("event %q: %w", ev.ID, ErrOutcomeUnknown)
}

// Recorded returns what Do would return for a command whose event has ended. It uses only
// this replica's own state, so it does not need the leader. known is false if there is no
// such event or it has not ended.
func Recorded(reg *registry.Registry, j Job) (ev registry.Event, known bool, err error) {
	ev, ok := reg.Event(j.ID)
	if !ok || !ev.State.Final() {
		return registry.Event{}, false, nil
	}
	return ev, true, errorOf(j, ev)
}

// The errors that callers branch on.
var (
	// ErrNotLeading is returned when this replica does not lead, or no longer leads. It
	// did not send the command.
	ErrNotLeading = errors.New("this replica is not the leader")

	// ErrBusy is returned when there are too many open commands, or when earlier commands
	// kept a worker busy for the whole deadline. Nothing was sent.
	ErrBusy = errors.New("too many commands are waiting")

	// ErrOutcomeUnknown is returned when leadership or the log was lost while the command
	// ran. The event shows the outcome once the cluster has a leader again.
	ErrOutcomeUnknown = errors.New("the leader was lost while the command ran")
)

// ConflictError is returned when the event id already belongs to another command.
type ConflictError struct{ Event registry.Event }

func (e *ConflictError) Error() string {
	return fmt.Sprintf("event id %q was used for another command (%s on %q): choose a new id",
		e.Event.ID, e.Event.Kind, e.Event.Source.Instance)
}

// CauseUnsent is the cause of a command that was not sent, because of the log or earlier
// commands.
const CauseUnsent = "unsent"

// CommandError is returned when a command ended in any state other than done. The event says
// why.
type CommandError struct{ Event registry.Event }

func (e *CommandError) Error() string { return e.Event.Detail }
