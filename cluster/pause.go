package cluster

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// holdTime is the longest time for which a planned change of leader holds back all new work while it waits.
const holdTime = 100 * time.Millisecond

// Pause prepares a LeaderTask for a planned change of leader. Its methods are called by one goroutine at a time.
type Pause interface {
	// Drain returns when the work that is open now has ended, or ctx ends. New work continues, unless it would wait for
	// that work or could not finish by the deadline.
	Drain(ctx context.Context)
	// Hold holds back all new work until the next call, and reports whether the open work has ended before ctx.
	Hold(ctx context.Context) (isIdle bool)
	// Resume ends the pause.
	Resume()
}

// PauseTasks returns once the tasks have no open work, or shortly after the timeout. They hold back new work until
// resume is called.
//
// The tasks take each step together, so that one with slow work neither stops the others nor uses up their time.
func PauseTasks(ctx context.Context, tasks []LeaderTask, timeout time.Duration) (resume func()) {
	var pauses []Pause
	for _, task := range tasks {
		if task.Pause != nil {
			pauses = append(pauses, task.Pause(time.Now().Add(timeout)))
		}
	}
	waiting, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		parallel.Map(pauses, func(p Pause) Pause { p.Drain(waiting); return p })
		holding, cancel := context.WithTimeout(ctx, holdTime)
		areIdle := parallel.Map(pauses, func(p Pause) bool { return p.Hold(holding) })
		cancel()
		if !slices.Contains(areIdle, false) || waiting.Err() != nil {
			break
		}
	}
	return func() {
		for _, p := range pauses {
			p.Resume()
		}
	}
}
