package executor

import (
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
	"github.com/kvctrl/kvctrl/internal/telemetry/limits"
	"github.com/kvctrl/kvctrl/registry"
)

// Stats are the executor's counters, for metrics.
type Stats struct {
	Open     int               // number of running commands
	Finished map[Outcome]int64 // by kind and outcome
	// Commands are the seconds from the creation of a command to its end in the log, for
	// commands that were created and ended here.
	Commands      map[registry.CommandKind]histogram.Snapshot
	ResponseTimes histogram.Snapshot // seconds until a worker answered or the wait ended
	Limits        []limits.Usage     // of open commands and of sockets
}

// Outcome is a kind of command and how it ended: an event state, "refused" if nothing was
// sent, or "unknown".
type Outcome struct {
	Kind registry.CommandKind
	End  string
}

type counters struct {
	responseTimes *histogram.Histogram
	commands      map[registry.CommandKind]*histogram.Histogram // of every kind; never written after newCounters

	mu       sync.Mutex
	finishes map[Outcome]int64
}

func newCounters() *counters {
	c := &counters{
		// From a worker's usual answer time (2 to 10 ms) to the default deadline.
		responseTimes: histogram.New(.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60),
		commands:      map[registry.CommandKind]*histogram.Histogram{},
		finishes:      map[Outcome]int64{},
	}
	for kind := range eventIDPrefixes {
		// From a worker's answer and two commits to the default deadline twice: once
		// waiting for the workers and once for their answers.
		c.commands[kind] = histogram.New(.0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 120)
	}
	return c
}

// recordFinished counts a finished command. took is 0 unless this replica committed both the command's creation and its
// end.
func (c *counters) recordFinished(kind registry.CommandKind, ev registry.Event, err error, took time.Duration) {
	if took > 0 {
		c.commands[kind].Observe(took.Seconds())
	}
	end := string(ev.State)
	switch {
	case err == nil:
	case errors.Is(err, lifecycle.ErrOutcomeUnknown):
		end = "unknown"
	case !ev.State.Final() || ev.State == "":
		end = "refused"
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.finishes[Outcome{kind, end}]++
}

// Problems returns the engines whose commands keep being refused or keep failing. Only the leader knows them.
func (e *Executor) Problems() []problem.Finding {
	return e.commands.Problems(problem.EngineCommandsFail, problem.Engine, e.lastRegistered)
}

// lastRegistered returns the time at which the newest worker of an instance has registered.
func (e *Executor) lastRegistered(instance string) (at registry.Micros, isRegistered bool) {
	workers := e.opts.Registry().Workers(instance)
	for _, w := range workers {
		at = max(at, w.Registered)
	}
	return at, len(workers) > 0
}

// Stats returns the current counters.
func (e *Executor) Stats() Stats {
	c := e.stats
	s := Stats{Open: e.commands.InFlight(), ResponseTimes: c.responseTimes.Snapshot(),
		Limits:   append(e.commands.LimitUsage(), e.zmq.limitUsage()),
		Commands: make(map[registry.CommandKind]histogram.Snapshot, len(c.commands))}
	for kind, h := range c.commands {
		s.Commands[kind] = h.Snapshot()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.Finished = maps.Clone(c.finishes)
	return s
}
