package executor

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// lines allow one request at a time for each worker's process. A command stands in line for all its workers at
// once, and sends nothing before it is the first for each. Two commands therefore reach every rank in the same order
// and cannot deadlock, and nobody who came later goes first.
//
// Concurrency: any goroutine.
type lines struct {
	mu sync.Mutex
	of map[process][]place
}

// place stands for a command or health check in the lines of its workers. It is closed when that leaves them.
type place chan struct{}

// lookEvery is how often a command that waits in line asks whether its workers are still
// the ones to wait for.
const lookEvery = 100 * time.Millisecond

// acquire waits until it is the first for all workers. free is false if ctx ends, or if current returns false while it
// waits. The caller calls release in any case.
func (l *lines) acquire(ctx context.Context, workers []process, current func() bool) (release func(), free bool) {
	mine := make(place)
	l.mu.Lock()
	for _, w := range workers {
		l.of[w] = append(l.of[w], mine)
	}
	l.mu.Unlock()
	release = func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, w := range workers {
			l.of[w] = slices.DeleteFunc(l.of[w], func(p place) bool { return p == mine })
			if len(l.of[w]) == 0 {
				delete(l.of, w)
			}
		}
		close(mine)
	}
	look := time.NewTicker(lookEvery)
	defer look.Stop()
	for first := l.before(mine, workers); first != nil; first = l.before(mine, workers) {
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

// before returns who else is the first for one of the workers, or nil.
func (l *lines) before(mine place, workers []process) place {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range workers {
		if first := l.of[w][0]; first != mine {
			return first
		}
	}
	return nil
}

// hold waits until the workers of a command are free, and keeps them. It returns the
// command planned anew, because a worker may have come back while the command waited: as a
// new process, which is free even if the old one still hangs, and perhaps at another
// address. Unless there is an error, the caller releases them.
func (e *Executor) hold(leading context.Context, c *Command, tasks []task) (_ []task, release func(), err error) {
	ctx, cancel := context.WithTimeout(leading, c.Deadline)
	defer cancel()
	for {
		workers := workersOf(tasks)
		release, free := e.lines.acquire(ctx, workers, func() bool { return e.current(c.Source.Instance, workers) })
		again, err := plan(e.opts.Registry(), c)
		if free && leading.Err() == nil && err == nil && slices.Equal(workersOf(again), workers) {
			return again, release, nil
		}
		release()
		switch {
		case leading.Err() != nil:
			return nil, nil, ErrNotLeading
		case !free && ctx.Err() != nil:
			return nil, nil, fmt.Errorf("the workers of instance %q were busy with earlier commands for %s: %w",
				c.Source.Instance, c.Deadline, ErrBusy)
		case err != nil:
			return nil, nil, err
		case !slices.Equal(refsOf(again), refsOf(tasks)):
			return nil, nil, impossible("ranks", "the workers of instance %q changed while the %s command waited for "+
				"them: send it again with a new event id", c.Source.Instance, c.Kind)
		}
		tasks = again
	}
}

// current reports whether these are still the workers of an instance.
func (e *Executor) current(instance string, workers []process) bool {
	ws, err := ranks(e.opts.Registry(), instance)
	return err == nil &&
		slices.EqualFunc(ws, workers, func(w registry.WorkerInfo, p process) bool { return processOf(w) == p })
}

// workersOf returns the processes that a command goes to, and refsOf the names under which the log knows them.
func workersOf(tasks []task) []process {
	out := make([]process, len(tasks))
	for i, t := range tasks {
		out[i] = t.worker
	}
	return out
}

func refsOf(tasks []task) []registry.WorkerRef {
	out := make([]registry.WorkerRef, len(tasks))
	for i, t := range tasks {
		out[i] = t.worker.WorkerRef
	}
	return out
}
