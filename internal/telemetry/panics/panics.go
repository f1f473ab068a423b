// Package panics keeps a bug in one job, command or background task from ending the replica.
//
// It must not be used for the state machine or for Raft, whose state a panic may have damaged.
//
// Callers: the leader tasks of the coordinator plane, and the executor.
package panics

import (
	"context"
	"errors"
	"runtime/debug"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// ErrPanicked is the error of work that has panicked. Clients see it, so it omits the panic's value, which may contain
// another tenant's data.
var ErrPanicked = errors.New("internal error in kvctrl; search the leader's log for 'panic'")

// Guard recovers from panics, and counts them. A nil Guard recovers without counting.
//
// Concurrency: all methods may be called from any goroutine.
type Guard struct{ recovered prometheus.Counter }

// NewGuard returns the guard of a replica.
func NewGuard() *Guard {
	return &Guard{recovered: prometheus.NewCounter(prometheus.CounterOpts{
		Name: "kvctrl_task_panics_total",
		Help: "Jobs, commands, evictions and repairs that failed because of a bug in kvctrl.",
	})}
}

// Metrics returns the collector of the count.
func (g *Guard) Metrics() prometheus.Collector { return g.recovered }

// Run calls work. If that panics, Run logs the stack under the name of the task, and returns ErrPanicked. work must
// release its locks with defer, and each goroutine that it starts needs a Run of its own.
func (g *Guard) Run(logger hclog.Logger, task string, work func()) (err error) {
	defer func() {
		cause := recover()
		if cause == nil {
			return
		}
		if g != nil {
			g.recovered.Inc()
		}
		logger.Error("panic in a task", "task", task, "panic", cause, "stack", string(debug.Stack()))
		err = ErrPanicked
	}()
	work()
	return nil
}

// The delays between the attempts of Retry. A disk may fill while eviction is down, so they stay short.
const (
	firstRetryDelay = time.Second
	maxRetryDelay   = 30 * time.Second
)

// Retry calls run, and repeats that with a backoff while it returns ErrPanicked, until ctx ends.
func Retry(ctx context.Context, run func() error) {
	for range backoff.Attempts(ctx, firstRetryDelay, maxRetryDelay) {
		if !errors.Is(run(), ErrPanicked) {
			return
		}
	}
}
