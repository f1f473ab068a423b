package executor

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// recheckInterval is how often a waiting move checks its destination again.
const recheckInterval = time.Second

// Enqueue implements lifecycle.QueuedTask. A move waits only in the queues of its source.
func (op *operation) Enqueue() (dequeue func()) {
	names := oldDestinations(op.tasks)
	for _, w := range refsOf(op.tasks) {
		names = append(names, queueName{WorkerRef: w})
	}
	op.place = op.executor.queues.join(op.command, names...)
	return op.dequeue
}

func (op *operation) dequeue() { op.executor.queues.leave(op.place) }

// awaitTurn waits until the command is first in its queues, and its destination, if it has one, has just responded.
// A move checks its destination while it waits, so the moves to hung engines fail together instead of one by one.
func (op *operation) awaitTurn(termCtx context.Context) error {
	c := op.command
	ctx, cancel := context.WithTimeout(termCtx, c.Deadline)
	defer cancel()
	for {
		isFirst, checked := op.place.isFirst(), partnersOf(op.tasks)
		var err error
		var recheck <-chan time.Time
		if c.hasPartner() {
			err = op.awaitPartner(ctx)
			recheck = time.After(recheckInterval)
		}
		if termCtx.Err() != nil {
			return ErrNotLeading
		}
		if isFirst || err != nil {
			if err := op.replan(); err != nil {
				return err
			}
			if slices.Equal(partnersOf(op.tasks), checked) {
				return err
			}
			continue // The destination has restarted.
		}
		select {
		case <-op.place.first:
		case <-recheck:
		case <-ctx.Done():
			if termCtx.Err() == nil {
				return errBusy(c.Source.Instance, c.Deadline)
			}
		}
	}
}

// replan updates the tasks, because a worker may have restarted during the wait, possibly at another address.
func (op *operation) replan() error {
	c := op.command
	tasks, err := plan(op.registry(), c)
	if err != nil {
		return err
	}
	if !slices.Equal(refsOf(tasks), refsOf(op.tasks)) {
		return planErrorf("ranks", "the workers of instance %q changed while the %s command waited for "+
			"them: send it again with a new event id", c.Source.Instance, c.Kind)
	}
	if tasks[0].worker != op.tasks[0].worker { // The new process may hash differently.
		op.chunks = promptChunks{}
	}
	op.tasks = tasks
	return nil
}

func errBusy(instance string, waited time.Duration) error {
	return fmt.Errorf("the workers of instance %q were busy with earlier commands for %s: %w",
		instance, waited, ErrBusy)
}
