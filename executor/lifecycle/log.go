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

// This file writes a command's entries. An ordinary command needs two rounds of replication: "created" and "running"
// share the first, "finished" is the second, and effects join either.

// createDelay is how long the entry "created" waits for the entry "running".
const createDelay = 10 * time.Millisecond

// errExists stops a command whose ID another operation has taken in the meantime.
var errExists = errors.New("the operation exists")

// creation is the outcome of the entry "created".
type creation struct {
	cancel   context.CancelFunc // ends Execution.Context
	ended    chan struct{}      // closed when err and existing are set
	err      error              // nil if this execution has created the operation
	existing registry.Event     // set with errExists
}

// create returns once the entry "created" has been committed, or has failed.
func (e *Execution) create() error {
	_, err := e.commit()
	return err
}

// commit proposes entries in one round. The first call puts the entry "created" before them, and if that fails, so do
// all calls. The results are those of the entries before the first one that failed.
func (e *Execution) commit(entries ...[]byte) ([]cluster.Applied, error) {
	c := e.creation
	wasProposed := e.creating.Swap(true)
	if wasProposed {
		<-c.ended
		if c.err != nil || len(entries) == 0 {
			return nil, c.err
		}
		return e.propose(entries)
	}
	j := e.job
	applied, err := e.propose(slices.Insert(entries, 0, fsm.EncodeCreateEvent(registry.EventCreate{
		ID: j.ID, Kind: j.Kind, Source: j.Source, Dest: j.Dest,
		Fingerprint: j.Fingerprint, Tokens: j.Tokens, Term: e.term, At: e.accepted, Options: j.Options,
	})))
	defer close(c.ended)
	if len(applied) == 0 {
		c.err = err
	} else {
		c.existing, c.err = resultOfCreate(applied[0].Result)
	}
	if c.err != nil {
		c.cancel() // The task may be waiting for a worker.
		return nil, c.err
	}
	return applied[1:], err
}

func resultOfCreate(result any) (existing registry.Event, err error) {
	switch created, ok := result.(registry.EventCreateResult); {
	case !ok:
		return existing, fmt.Errorf("bug: creating an event returned %T", result)
	case created.Rejected != "":
		return existing, fmt.Errorf("%s: %w", created.Rejected, ErrBusy)
	case created.Existing:
		return created.Event, errExists
	}
	return existing, nil
}

// propose commits entries without retries. The entry that failed may be in the log only after ErrOutcomeUnknown.
func (e *Execution) propose(entries [][]byte) ([]cluster.Applied, error) {
	applied, err := e.runner.proposeAll(e.termCtx, entries)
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
	case is(cluster.ErrNotLeader, cluster.ErrNoLeader, cluster.ErrStopped, context.Cause(e.termCtx)):
		return applied, fmt.Errorf("%w: %w", ErrNotLeading, err)
	case is(cluster.ErrBusy, context.DeadlineExceeded):
		return applied, fmt.Errorf("%w: %w", ErrBusy, err)
	default:
		return applied, fmt.Errorf("%w: %w", ErrOutcomeUnknown, err)
	}
}

// proposeAll commits entries in one round, and waits for at most Options.LogWait.
func (r *Runner) proposeAll(ctx context.Context, entries [][]byte) ([]cluster.Applied, error) {
	ctx, cancel := context.WithTimeout(ctx, r.opts.LogWait)
	defer cancel()
	applied, err := r.opts.Log.ProposeAll(ctx, entries)
	if len(applied) > 0 {
		r.checker.Store(new(applied[0].Checker))
	}
	return applied, err
}
