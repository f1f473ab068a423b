package executor

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
)

// commitAllowance is how much time for commits a command gets in addition to its deadline, so that a short deadline
// is not used up before the workers have had their chance.
const commitAllowance = time.Second

// Enqueue implements lifecycle.QueuedTask. A move does not wait for its destination's commands.
func (op *operation) Enqueue() (dequeue func()) {
	names := oldDestinations(op.tasks)
	for _, w := range refsOf(op.tasks) {
		names = append(names, queueName{WorkerRef: w})
	}
	op.place = op.executor.queues.Join(queued{op.command, time.Now()}, names...)
	op.sendBy = time.Now().Add(op.command.Deadline + commitAllowance)
	return op.dequeue
}

func (op *operation) dequeue() { op.executor.queues.Leave(op.place) }

// leaveQueuesEarly lets the next command run before this one has ended. It first commits the changes to marks, which
// that command must see. If that fails, the command keeps its place.
func (op *operation) leaveQueuesEarly() {
	if len(op.effects.Marks) > 0 {
		if err := op.execution.Record(op.takeEffects()); err != nil {
			return
		}
	}
	op.disconnect()
	op.execution.EndTurn()
	op.dequeue()
}

// awaitTurn waits until the command is first in its queues, its workers have finished all earlier requests, it knows
// whether they are serving, and its destination, if it has one, has just responded.
func (op *operation) awaitTurn() error {
	termCtx := op.execution.Context()
	ctx, cancel := context.WithTimeout(termCtx, op.command.Deadline)
	defer cancel()
	err := op.awaitQueues(ctx)
	if err == nil {
		err = op.awaitWorkers(ctx)
	}
	if termCtx.Err() != nil {
		return lifecycle.ErrNotLeading
	}
	return err
}

// awaitWorkers runs the checks that precede a command. It repeats them if a worker restarts meanwhile.
func (op *operation) awaitWorkers(ctx context.Context) error {
	if err := op.replan(); err != nil {
		return err
	}
	for {
		checked := op.tasks
		unanswered := op.executor.unanswered.among(op.tasks)
		if len(unanswered) == 0 && !op.command.hasPartner() && !op.mayHarmRequests() {
			return nil
		}
		err := op.awaitUnanswered(ctx, unanswered)
		hasDrained := err == nil
		if hasDrained {
			err = op.watchRequests(ctx) // unmodified
		}
		if err == nil && op.command.hasPartner() {
			err = op.dest.await(ctx)
		}
		if err := op.replan(); err != nil {
			return err
		}
		if sameProcesses(op.tasks, checked) {
			if hasDrained {
				op.executor.unanswered.remove(unanswered)
			}
			return err
		}
	}
}

// awaitQueues waits until the command is first in its queues.
func (op *operation) awaitQueues(ctx context.Context) error {
	for !isClosed(op.place.Turn()) {
		var again <-chan time.Time
		if op.command.hasPartner() {
			op.dest.watch()
			again = time.After(watchInterval)
		}
		select {
		case <-op.place.Turn():
		case <-again:
		case <-ctx.Done():
			return op.errBusy()
		}
	}
	err := op.execution.TakeTurn()
	if err != nil {
		op.dequeue()
	}
	return err
}

// sameProcesses reports whether two plans involve the same processes, as sources and as destinations.
func sameProcesses(a, b []task) bool {
	return slices.EqualFunc(a, b, func(a, b task) bool {
		return a.worker == b.worker && processOf(a.partner) == processOf(b.partner)
	})
}

// checkPlan returns an error unless the tasks are still valid. A commit or a wait may have revealed that a worker has
// restarted, that another one has taken its address, or that a restore has made it unverified.
func (op *operation) checkPlan() error {
	tasks, err := plan(op.registry(), op.command)
	if err == nil && !sameProcesses(tasks, op.tasks) {
		return planErrorf(string(CauseUnsent), "a worker has restarted since the %s command began", op.command.Kind)
	}
	return err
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
	if tasks[0].worker != op.tasks[0].worker { // The new process may hash differently, and be idle.
		op.chunks = promptChunks{}
		op.foundServing = false
	}
	op.tasks = tasks
	return nil
}

// errBusy returns the error of a command whose deadline has passed before its turn.
func (op *operation) errBusy() error {
	return fmt.Errorf("the workers of instance %q were busy with earlier commands for %s: %w",
		op.command.Source.Instance, op.command.Deadline, lifecycle.ErrBusy)
}
