package executor

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// workerQueues allows one request at a time per worker process. A command joins the FIFO queues of all of its workers
// atomically, and sends nothing until it is at the head of each queue. Two commands therefore reach every rank in the
// same order, and can neither deadlock nor starve.
//
// Concurrency: safe for concurrent use.
type workerQueues struct {
	mu       sync.Mutex
	byWorker map[process][]ticket
}

// ticket represents a command or health check in the queues of its workers. It is closed when its owner leaves the
// queues.
type ticket chan struct{}

// recheckInterval is how often a queued command checks whether its workers' processes have been replaced. It
// grows by that much for every recheckGroup commands ahead, so that the queue of a hung engine costs little CPU.
const (
	recheckInterval = 100 * time.Millisecond
	recheckGroup    = 8
)

// acquire blocks until the caller is at the head of the queues of all workers. acquired is false if ctx ends, or if
// current returns false during the wait. The caller must call release in either case.
func (l *workerQueues) acquire(ctx context.Context, workers []process, current func() bool) (release func(),
	acquired bool) {
	mine, ahead := make(ticket), 0
	l.mu.Lock()
	for _, w := range workers {
		ahead = max(ahead, len(l.byWorker[w]))
		l.byWorker[w] = append(l.byWorker[w], mine)
	}
	l.mu.Unlock()
	release = func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, w := range workers {
			l.byWorker[w] = slices.DeleteFunc(l.byWorker[w], func(p ticket) bool { return p == mine })
			if len(l.byWorker[w]) == 0 {
				delete(l.byWorker, w)
			}
		}
		close(mine)
	}
	look := time.NewTicker(recheckInterval * time.Duration(1+ahead/recheckGroup))
	defer look.Stop()
	for first := l.blocker(mine, workers); first != nil; first = l.blocker(mine, workers) {
		select {
		case <-first:
		case <-ctx.Done():
			return release, false
		case <-look.C:
			if !current() {
				return release, false
			}
		}
	}
	return release, true
}

// blocker returns the ticket at the head of one of the workers' queues if that ticket is not mine, and otherwise nil.
func (l *workerQueues) blocker(mine ticket, workers []process) ticket {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range workers {
		if first := l.byWorker[w][0]; first != mine {
			return first
		}
	}
	return nil
}

// acquireWorkers waits for exclusive use of the command's workers. It then plans again, because a worker may have
// restarted during the wait, possibly at another address. The new process is available even if the old process still
// hangs. The caller must call releaseWorkers, also after an error.
func (op *operation) acquireWorkers(termCtx context.Context) error {
	e, c := op.executor, op.command
	ctx, cancel := context.WithTimeout(termCtx, c.Deadline)
	defer cancel()
	for {
		workers := workersOf(op.tasks)
		unchanged := func() bool { return e.workersUnchanged(c.Source.Instance, workers) }
		var free bool
		op.release, free = e.queues.acquire(ctx, append(oldDestinations(op.tasks), workers...), unchanged)
		again, err := plan(e.opts.Registry(), c)
		switch {
		case termCtx.Err() != nil:
			return ErrNotLeading
		case !free && ctx.Err() != nil:
			return fmt.Errorf("the workers of instance %q were busy with earlier commands for %s: %w",
				c.Source.Instance, c.Deadline, ErrBusy)
		case err != nil:
			return err
		case !slices.Equal(refsOf(again), refsOf(op.tasks)):
			return planErrorf("ranks", "the workers of instance %q changed while the %s command waited for "+
				"them: send it again with a new event id", c.Source.Instance, c.Kind)
		}
		op.tasks = again
		if free && slices.Equal(workersOf(again), workers) {
			return nil
		}
		op.releaseWorkers()
	}
}

// releaseWorkers leaves the workers' queues, if the command is in them.
func (op *operation) releaseWorkers() {
	if op.release != nil {
		op.release()
		op.release = nil
	}
}

// workersUnchanged reports whether the given processes are still the workers of an instance.
func (e *Executor) workersUnchanged(instance string, workers []process) bool {
	ws, err := ranks(e.opts.Registry(), instance)
	return err == nil &&
		slices.EqualFunc(ws, workers, func(w registry.WorkerInfo, p process) bool { return processOf(w) == p })
}

// workersOf returns the processes to which the tasks are sent.
func workersOf(tasks []task) []process {
	out := make([]process, len(tasks))
	for i, t := range tasks {
		out[i] = t.worker
	}
	return out
}

// refsOf returns the identities of the tasks' workers, as recorded in the log.
func refsOf(tasks []task) []registry.WorkerRef {
	out := make([]registry.WorkerRef, len(tasks))
	for i, t := range tasks {
		out[i] = t.worker.WorkerRef
	}
	return out
}
