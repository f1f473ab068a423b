// Package panics keeps a bug in one job, command or background task from ending the replica.
//
// It must not be used for the state machine or for Raft, whose state a panic may have damaged.
//
// Commands, jobs and repairs are guarded one by one, so that a panic in one does not interrupt the others.
package panics

import (
	"errors"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
)

// ErrPanicked is the error of work that has panicked. Clients see it, so it omits the panic's value, which may contain
// another tenant's data.
var ErrPanicked = errors.New("internal error in kvctrl; search the leader's log for 'panic'")

// Guard recovers from panics, and counts them.
//
// Concurrency: all methods may be called from any goroutine.
type Guard struct {
	recovered prometheus.Counter
	latest    atomic.Pointer[Panic]
}

// Panic describes a panic that a Guard has recovered from.
type Panic struct {
	Task string
	At   time.Time
}

// NewGuard returns the guard of a replica.
func NewGuard() *Guard {
	return &Guard{recovered: prometheus.NewCounter(prometheus.CounterOpts{
		Name: "kvctrl_task_panics_total",
		Help: "Jobs, commands and background tasks that failed because of a bug in kvctrl.",
	})}
}

// Metrics returns the collector of the count.
func (g *Guard) Metrics() prometheus.Collector { return g.recovered }

// Latest returns the latest panic, or the zero value if there has been none.
func (g *Guard) Latest() Panic {
	if latest := g.latest.Load(); latest != nil {
		return *latest
	}
	return Panic{}
}

// Run calls work. If that panics, Run logs the stack under the name of the task, and returns ErrPanicked. work must
// release its locks with defer, and start its goroutines with a Group. A nil Guard recovers without counting.
func (g *Guard) Run(logger hclog.Logger, task string, work func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			g.report(logger, task, cause)
			err = ErrPanicked
		}
	}()
	work()
	return nil
}

// report counts a panic and logs its stack. It must be called on the goroutine that has panicked.
func (g *Guard) report(logger hclog.Logger, task string, cause any) {
	if g != nil {
		g.recovered.Inc()
		g.latest.Store(&Panic{Task: task, At: time.Now()})
	}
	logger.Error("panic in a task", "task", task, "panic", cause, "stack", string(debug.Stack()))
}
