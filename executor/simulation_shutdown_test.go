package executor

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/registry"
)

// This file adds planned changes of leader to the simulation, and checks the rule on isolation across them.

// longestHold is how long a leader that shuts down may hold back the commands of all engines.
const longestHold = 100 * time.Millisecond

// prepareShutdown pauses the leader, as a replica does before it hands over.
func (s *simulation) prepareShutdown(timeout time.Duration) (resume func()) {
	began := time.Now()
	s.locked(func() { s.logf("the leader begins to shut down") })
	resume = cluster.PauseTasks(context.Background(), s.exec.LeaderTasks(), timeout)
	s.locked(func() { s.shutdowns = append(s.shutdowns, interval{began, time.Now()}) })
	return resume
}

// openTime returns about when a command was open: from its first commit, which follows its acceptance closely, to its
// last. The command must have one.
func (c *simCommand) openTime() interval {
	first := slices.MinFunc(c.commits, func(a, b interval) int { return a.from.Compare(b.from) })
	return interval{first.from, laterOf(c.ended, c.commits[len(c.commits)-1].to)}
}

// checkShutdowns checks that during a shutdown, a quick command waits for its acceptance only while its own engine is
// finishing others, and for one hold of all commands. An engine that is still busy after such a hold may stay held.
func (o *oracle) checkShutdowns(c *simCommand) {
	isQuick := c.Kind == registry.CommandPin || c.Kind == registry.CommandUnpin || c.clearsPrompt()
	i := slices.IndexFunc(o.shutdowns, func(s interval) bool { return s.contains(c.submitted) })
	if !isQuick || i < 0 {
		return
	}
	shutdown := o.shutdowns[i]
	var own []interval
	drained := shutdown.from // when the commands from before the shutdown had ended
	for _, other := range o.commands {
		if other == c || len(other.commits) == 0 {
			continue
		}
		open := other.openTime()
		if open.contains(shutdown.from) {
			drained = laterOf(drained, other.ended)
		}
		if other.Source.Instance == c.Source.Instance {
			own = append(own, interval{open.from.Add(-justNow), open.to})
		}
	}
	released := slices.MinFunc([]time.Time{c.openTime().from, shutdown.to}, time.Time.Compare)
	mayHaveOutlastedHold := drained.Before(released) && slices.ContainsFunc(own, func(open interval) bool {
		return open.overlaps(drained.Add(longestHold), released)
	})
	o.cover(drained.Sub(c.submitted) > time.Second && released.Sub(c.submitted) < justNow,
		"a command passes a slow engine during a shutdown")
	idle := uncovered(c.submitted, released, own)
	o.check(idle <= longestHold+justNow || mayHaveOutlastedHold, "isolation",
		"%s waited for other engines for %s during a shutdown", c, idle)
}
