package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cluster/clustertime"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/netutil/p2pport"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
	"github.com/kvctrl/kvctrl/registry"
)

// Executor sends commands to workers while this replica leads.
type Executor struct {
	opts       Options
	zmq        *zmqDialer // used unless opts has a Dialer
	commands   *lifecycle.Runner
	queues     workerQueues
	probes     prober
	unanswered unansweredWorkers
	moves      runningMoves
	spent      spentMarks
	watches    watchResults
	stats      *counters
	term       atomic.Int64 // the latest in which this replica has led; set by Lead
	// pauseClock detects pauses of the process. Unlike cluster time, it shows that the machine was suspended.
	pauseClock func() time.Time
}

// New creates an executor. It runs commands once Lead is called.
func New(o Options) (*Executor, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("executor: %w", err)
	}
	e := &Executor{stats: newCounters(), pauseClock: time.Now}
	if o.Now != nil {
		e.pauseClock = o.Now
	}
	o = o.withDefaults()
	e.opts = o
	e.zmq = newZMQDialer()
	e.commands = lifecycle.New(lifecycle.Options{
		Log: o.Log, Registry: o.Registry, Logger: o.Logger, LogWait: logWait, MaxOpen: o.MaxOpen,
		MaxTokens: int64(o.MaxTokens), Now: o.Now, Ended: e.stats.recordFinished, Panics: o.Panics,
		PauseClock: e.pauseClock,
	})
	return e, nil
}

// Lead allows commands to run until ctx ends, and returns when all running commands have
// ended. It is a cluster.LeaderTask, so terms do not overlap.
func (e *Executor) Lead(ctx context.Context, term uint64) error {
	e.term.Store(int64(term))
	e.unanswered.load(e.opts.Registry())
	e.probes.beginTerm(ctx)
	defer e.probes.running.Wait()
	defer e.zmq.idle.closeAll() // No socket outlives its term.
	return e.commands.Lead(ctx, term)
}

// LeaderTasks returns the executor's work on the leader: Lead, and the health checks of engines that store nothing.
func (e *Executor) LeaderTasks() []cluster.LeaderTask {
	return []cluster.LeaderTask{
		{Name: "executor", Run: e.Lead, Pause: e.commands.Pause},
		{Name: "cache checks", Run: e.checkCaches},
	}
}

// Do carries out a command and returns its event. It waits for the outcome unless the
// command is detached or ctx ends. The command itself continues in both cases.
//
// Errors: *UnknownInstanceError, *PlanError, and those of lifecycle.Runner.Run.
func (e *Executor) Do(ctx context.Context, c Command) (registry.Event, error) {
	if err := c.validate(); err != nil {
		return registry.Event{}, err
	}
	c.EventID = cmp.Or(c.EventID, NewEventID(c.Kind))
	if c.Deadline <= 0 {
		c.Deadline = e.opts.Deadline
	}
	c.requiresPlugin = e.opts.RequirePlugin
	op := &operation{executor: e, command: &c, prompt: c.takePrompt(), accepted: e.opts.Now()}
	job := c.job(op.prompt) // The plain tokens identify a retry, even if the engine's plugin has changed.
	op.applyScope()
	var task lifecycle.Task = op
	if c.Kind == registry.CommandMove {
		task = newMove(op)
	}
	ev, err := e.commands.Run(ctx, job, c.Detach, task)
	return ev, convertError(err)
}

// Recorded returns what Do would return for a command whose event has ended. It uses only
// this replica's own state, so it does not need the leader. known is false if there is no
// such event or it has not ended.
func Recorded(reg *registry.Registry, c Command) (ev registry.Event, known bool, err error) {
	ev, known, err = lifecycle.Recorded(reg, c.job(c.takePrompt()))
	return ev, known, convertError(err)
}

// DefaultDeadline is the longest wait for a worker's answer. It is longer than LMCache's own
// time limits between peers (30 s for an answer, 10 s for sending), which begin later. So a
// worker that has given up on a peer can still report it.
const DefaultDeadline = 40 * time.Second

// logWait is the longest wait for an entry to be committed.
const logWait = 10 * time.Second

// Options are the dependencies and limits of an executor.
type Options struct {
	Log      lifecycle.Log
	Registry func() *registry.Registry // called for each command
	Progress Progress                  // default: commands poll the registry
	KeysOf   KeysOf                    // default: moves are not confirmed by their destination
	Dialer   Dialer                    // default: ZMQ REQ
	// PeerResponds returns nil if an engine's P2P port answers; see p2pport.Check, the default.
	PeerResponds func(ctx context.Context, url, command string) error
	Logger       hclog.Logger
	Panics       *panics.Guard // counts the panics of commands; may be nil

	// RequirePlugin refuses to move, clear or compress on an engine without the engine plugin.
	RequirePlugin bool
	// UnsafeCommands sends moves, clears and compressions even where they can harm an engine without the plugin.
	UnsafeCommands bool
	// Deadline is the default of Command.Deadline (DefaultDeadline).
	Deadline time.Duration
	// MaxOpen is the largest number of open commands (2,048); more are refused with ErrBusy. One engine may use
	// only a share of this limit and the next.
	MaxOpen int
	// MaxTokens limits the tokens of open commands (40 Mi, at about four bytes each); more are refused with ErrBusy. A
	// single command may exceed the limit if no other open command has tokens.
	MaxTokens int
	// Clock is the cluster time (cluster.Node.Clock). Default: the system's clock.
	Clock *clustertime.Clock
	// Now replaces Clock.Now in tests.
	Now func() time.Time
}

func (o Options) withDefaults() Options {
	if o.PeerResponds == nil {
		o.PeerResponds = p2pport.Check
	}
	if o.Now == nil {
		o.Now = o.Clock.Now
	}
	o.Logger = cmp.Or(o.Logger, hclog.NewNullLogger())
	o.Deadline = cmp.Or(o.Deadline, DefaultDeadline)
	o.MaxOpen = cmp.Or(o.MaxOpen, 2048)
	o.MaxTokens = cmp.Or(o.MaxTokens, 40<<20)
	return o
}

// Validate reports all errors at once.
func (o Options) Validate() error {
	var faults []error
	if o.Log == nil {
		faults = append(faults, errors.New("no Log"))
	}
	if o.Registry == nil {
		faults = append(faults, errors.New("no Registry"))
	}
	if o.Deadline < 0 || o.MaxOpen < 0 || o.MaxTokens < 0 {
		faults = append(faults, fmt.Errorf("negative limits: Deadline %s, MaxOpen %d, MaxTokens %d",
			o.Deadline, o.MaxOpen, o.MaxTokens))
	}
	return errors.Join(faults...)
}
