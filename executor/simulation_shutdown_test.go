package executor

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// This file adds planned changes of leader to the simulation, and checks that they interrupt no short command, and keep
// to the rule on isolation.

const (
	// briefHold is how long a leader that shuts down may hold back the commands of all engines because of one.
	briefHold = 100 * time.Millisecond
	// longestHold is how long it may do so for a new command, if another engine has been slow too.
	longestHold = 1250 * time.Millisecond

	// scriptToken begins the prompt of the scripts. No engine holds it, so they leave the caches as they are.
	scriptToken = 3
	// maxCommands ends the scripts, so that the number of every command has three digits.
	maxCommands = 250
)

// prepareShutdown pauses the leader, as a replica does before it hands over. Scripts join the given group.
func (s *simulation) prepareShutdown(timeout time.Duration, group *sync.WaitGroup) (resume func()) {
	leading, handOver := context.WithCancel(context.Background())
	defer handOver()
	if s.scripts {
		for i := range 3 {
			r := rand.New(rand.NewPCG(s.seed, uint64(s.draw(time.Hour, "script", i))))
			group.Go(func() { s.runScript(leading, r) })
		}
		time.Sleep(s.draw(time.Second, "shutdown"))
	}
	began := time.Now()
	s.locked(func() { s.logf("the leader begins to shut down") })
	resume = cluster.PauseTasks(context.Background(), s.exec.LeaderTasks(), timeout)
	s.locked(func() {
		s.logf("the leader hands over")
		s.shutdowns = append(s.shutdowns, shutdown{interval{began, time.Now()}, timeout})
	})
	return resume
}

// runScript sends a pin to one engine after another.
func (s *simulation) runScript(ctx context.Context, r *rand.Rand) {
	for pause(r, 300*time.Millisecond); ctx.Err() == nil; pause(r, 300*time.Millisecond) {
		var c *simCommand
		s.locked(func() {
			if len(s.commands) < maxCommands {
				prompt := make([]int64, simChunk)
				prompt[0] = scriptToken
				c = s.addCommand(oneOf(r, s.engines...), prompt)
				c.Kind = registry.CommandPin
				s.logf("%s is submitted by a script", c)
			}
		})
		if c == nil {
			return
		}
		s.await(c)
	}
}

func isFromScript(m lmcache.Message) bool {
	pin, isPin := m.(*lmcache.PinWorkerMsg)
	if !isPin || len(pin.Tokens) == 0 {
		return false
	}
	first, _ := pin.Tokens[0].Int64()
	return first == scriptToken
}

// scriptPace returns the longest time that an engine needs for a script's command.
func (c conditions) scriptPace() time.Duration {
	return []time.Duration{30 * time.Millisecond, 500 * time.Millisecond, time.Second}[c.seed%3]
}

// shutdown is the time in which a leader prepared to hand over. Its term ends immediately afterward.
type shutdown struct {
	interval
	timeout time.Duration
}

// openTime returns about when a command was open: from its first commit, which follows its acceptance closely, to its
// last. The command must have one.
func (c *simCommand) openTime() interval {
	first := slices.MinFunc(c.commits, func(a, b interval) int { return a.from.Compare(b.from) })
	return interval{first.from, laterOf(c.ended, c.commits[len(c.commits)-1].to)}
}

// checkHandover checks that a planned change of leader interrupts a command only after it has had a second, and after
// the timeout. It must also end in time.
func (o *oracle) checkHandover(c *simCommand) {
	for _, s := range o.shutdowns {
		took := s.to.Sub(s.from)
		o.check(took <= s.timeout+2*longestHold, "handover", "a shutdown took %s", took)
		if !s.overlaps(c.accepted, c.ended) {
			continue
		}
		age := s.to.Sub(c.accepted)
		if c.event.State != registry.EventInterrupted {
			isLate := c.ended.Sub(s.from) > s.timeout+briefHold && !c.ended.After(s.to)
			o.cover(isLate, "a short command prolongs a shutdown")
			continue
		}
		isFromEarlierTerm := slices.ContainsFunc(o.elections, func(e interval) bool {
			return e.from.Before(s.to) && !e.from.Before(c.accepted)
		})
		o.check(age > time.Second && took >= s.timeout || isFromEarlierTerm, "handover",
			"%s was interrupted after %s, by a shutdown that took %s", c, age, took)
	}
}

// checkShutdowns checks that during a shutdown, a quick command waits for its acceptance only while its own engine is
// finishing others, and for a brief hold of all commands. Only if the new commands of several engines are slow may it
// wait for the beginning of those.
func (o *oracle) checkShutdowns(c *simCommand) {
	isQuick := c.Kind == registry.CommandPin || c.Kind == registry.CommandUnpin || c.clearsPrompt()
	i := slices.IndexFunc(o.shutdowns, func(s shutdown) bool { return s.contains(c.submitted) })
	if !isQuick || i < 0 {
		return
	}
	shutdown := o.shutdowns[i]
	var reasons, beginnings []interval
	slowEngines := map[string]bool{}
	drained := shutdown.from // when the commands from before the shutdown had ended
	for _, other := range o.commands {
		if other == c || len(other.commits) == 0 {
			continue
		}
		open := other.openTime()
		if open.contains(shutdown.from) {
			drained = laterOf(drained, other.ended)
		}
		open.from = open.from.Add(-justNow)
		if other.Source.Instance == c.Source.Instance {
			reasons = append(reasons, interval{open.from, open.to.Add(briefHold)})
		}
		if shutdown.contains(open.from.Add(justNow)) && open.to.Sub(open.from) > justNow+briefHold/2 {
			slowEngines[other.Source.Instance] = true
			ends := []time.Time{open.to, open.from.Add(justNow + longestHold)}
			beginnings = append(beginnings, interval{open.from, slices.MinFunc(ends, time.Time.Compare)})
		}
	}
	if len(slowEngines) > 1 {
		reasons = append(reasons, beginnings...)
	}
	released := slices.MinFunc([]time.Time{c.openTime().from, shutdown.to}, time.Time.Compare)
	o.cover(drained.Sub(c.submitted) > time.Second && released.Sub(c.submitted) < justNow,
		"a command passes a slow engine during a shutdown")
	idle := uncovered(c.submitted, released, reasons)
	o.check(idle <= briefHold+justNow, "isolation", "%s waited for other engines for %s during a shutdown", c, idle)
}
