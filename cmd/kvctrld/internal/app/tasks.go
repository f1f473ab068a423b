package app

import (
	"context"
	"slices"

	"github.com/kvctrl/kvctrl/cluster"
)

// supervisedTasks returns the leader tasks of all components, each of which restarts after a panic. Ending the process
// or transferring the leadership would not help, because the next leader has the same state and the same bug.
func (p *process) supervisedTasks() []cluster.LeaderTask {
	tasks := slices.Clone(p.tasks)
	for i, task := range p.tasks {
		tasks[i].Run = func(ctx context.Context, term uint64) error {
			return p.panics.Supervise(ctx, p.log, task.Name, func(ctx context.Context) error {
				return task.Run(ctx, term)
			})
		}
	}
	return tasks
}

// supervise adds a service that runs on every replica, and restarts after a panic.
func (p *process) supervise(name string, run func(context.Context) error) {
	p.serve = append(p.serve, func(ctx context.Context) error { return p.panics.Supervise(ctx, p.log, name, run) })
}
