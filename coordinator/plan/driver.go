package plan

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

// Driver runs planners in real time. It handles Sleep, Spawn, Watch, Cancel and Exit itself.
type Driver struct {
	// Observe is Directory.ObserveDeletes.
	Observe func(directory.DeleteObserver) (stop func())
	// Perform carries out any other action and fills in its result. Each call has its own goroutine, and must return
	// promptly when ctx ends. step delivers an observation, such as Barrier, and waits until the planner has
	// consumed it. It returns false if the planner has ended.
	Perform func(ctx context.Context, action Action, step func(Observation) bool)
	// Panics contains the panics of planners, and Logger receives their stacks. If Panics is nil, as in simulations, a
	// panic ends the process.
	Panics *panics.Guard
	Logger hclog.Logger
}

// Run steps a planner until it exits or ctx ends, and then waits for its actions and tasks to end.
//
// A panic in the planner or in one of its actions ends it as a leader change would. Run then logs the stack under the
// given name, and returns panics.ErrPanicked, which is its only error.
func (d Driver) Run(ctx context.Context, name string, planner Planner) error {
	s := &session{Driver: d, name: name, planner: planner, cancels: map[Action]context.CancelFunc{}}
	s.ctx, s.exit = context.WithCancel(ctx)
	defer s.exit()
	s.observe(Start{})
	<-s.ctx.Done()
	s.actions.Wait()
	s.guard(func() { planner.Step(time.Now(), End{}) })
	if s.panicked.Load() {
		return panics.ErrPanicked
	}
	return nil
}

// session is one run of a planner.
type session struct {
	Driver
	name     string
	ctx      context.Context // ends when the planner exits
	exit     context.CancelFunc
	actions  sync.WaitGroup
	panicked atomic.Bool

	mu         sync.Mutex // serializes the steps, and guards the fields below
	planner    Planner
	cancels    map[Action]context.CancelFunc // of the running actions
	collectors []*Collector                  // of the running watches
}

// guard calls work, and aborts the session if it panics.
func (s *session) guard(work func()) {
	if s.Panics == nil {
		work()
		return
	}
	if err := s.Panics.Run(s.Logger, s.name, work); err != nil {
		s.abort()
	}
}

// abort ends the session after a panic.
func (s *session) abort() {
	s.panicked.Store(true)
	s.exit()
}

// observe delivers the pending events, and then o. It returns false if the planner has ended.
func (s *session) observe(o Observation) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, collector := range s.collectors {
		if events, found := collector.Take(); found {
			s.step(events)
		}
	}
	if done, ok := o.(Done); ok {
		delete(s.cancels, done.Action)
		s.collectors = slices.DeleteFunc(s.collectors, func(c *Collector) bool { return c.watch == done.Action })
	}
	s.step(o)
	return s.ctx.Err() == nil
}

// step passes one observation to the planner, and starts the actions that it returns.
func (s *session) step(o Observation) {
	if s.ctx.Err() != nil {
		return
	}
	var actions []Action
	s.guard(func() { actions = s.planner.Step(time.Now(), o) })
	for _, action := range actions {
		switch action := action.(type) {
		case *Exit:
			s.exit()
		case *Cancel:
			if cancel := s.cancels[action.Action]; cancel != nil {
				cancel()
			}
		default:
			s.start(action)
		}
	}
}

// start performs an action in the background, and then delivers Done.
func (s *session) start(action Action) {
	ctx, cancel := context.WithCancel(s.ctx)
	s.cancels[action] = cancel
	var stopWatch func()
	if watch, ok := action.(*Watch); ok {
		collector := NewCollector(watch, time.Now)
		s.collectors = append(s.collectors, collector)
		stopWatch = s.Observe(collector)
	}
	s.actions.Go(func() {
		defer cancel()
		switch action := action.(type) {
		case *Sleep:
			backoff.Sleep(ctx, action.For)
		case *Spawn:
			action.Panicked = s.Run(ctx, action.Name, action.Planner) != nil
		case *Watch:
			<-ctx.Done()
			stopWatch()
		default:
			s.guard(func() { s.Perform(ctx, action, s.observe) })
		}
		if operation, ok := action.(*Operation); ok && operation.Panicked {
			s.abort()
		}
		s.observe(Done{Action: action})
	})
}
