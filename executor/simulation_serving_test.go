package executor

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// This file is the oracle's part on unmodified engines that are serving. The executor must spare one that steadily
// stores the prompts of requests, and must neither refuse nor delay a command for one that has not stored for long.
// Between those two, it may do either.

const (
	shortestService = 10 * time.Second
	longestWatch    = 5 * time.Second
	// steadyPause is the longest pause between the stores of steady traffic.
	steadyPause = 1500 * time.Millisecond
)

// checkServing checks how a command has treated an engine that may be serving.
func (o *oracle) checkServing(c *simCommand) {
	source := o.fleet.engines[c.Source.Instance]
	isSpared := c.event.Cause == string(CauseEngineServing) || c.warns(reasonServing)
	o.cover(c.warns(reasonServing), "a serving source keeps the prompt")
	if isSpared {
		since := c.accepted
		if o.maySkipWatch(c) {
			since = since.Add(-longestWatch)
		}
		o.check(c.canHarm(source) && source.hasStoredForLong(since, c.ended), "truth",
			"%s takes the idle %s for serving", c, source.name)
	}
	for _, req := range c.requests {
		m, isMove := req.msg.(*lmcache.MoveWorkerMsg)
		if isCopy := isMove && *m.Copy; isCopy || !c.canHarm(source) {
			continue
		}
		o.check(!req.rank.hasSteadyTraffic(c.accepted.Add(-shortestService-2*steadyPause), req.asked), "no harm",
			"%s reached %s while it was serving", c, source.name)
		o.cover(o.mayWatch(c) && req.asked.Sub(c.accepted) > time.Second, "a command waits until its engine is idle")
	}
}

// maySkipWatch reports whether a command may judge its source by the stores before its acceptance: if it or a command
// behind it has no time for a watch, or if the source was found serving before, and the command is a move or has a
// harmless one behind it.
func (o *oracle) maySkipWatch(c *simCommand) bool {
	source := o.fleet.engines[c.Source.Instance]
	var isHurried, wasServing, holdsUpHarmless bool
	ended := c.ended.Add(time.Microsecond) // The record rounds it down.
	for _, other := range o.commands {
		if other.Source.Instance != source.name || other.submitted.After(ended) {
			continue
		}
		if other != c && !other.accepted.IsZero() && other.accepted.Before(c.accepted) {
			wasServing = wasServing || o.mayWatch(other)
			continue
		}
		isHurried = isHurried || other.deadline()/2 < longestWatch
		holdsUpHarmless = holdsUpHarmless || !other.canHarm(source)
	}
	return isHurried || wasServing && (c.Kind == registry.CommandMove || holdsUpHarmless)
}

// canHarm reports whether a command takes chunks from the requests of its source.
func (c *simCommand) canHarm(source *engine) bool {
	isDeletingMove := c.Kind == registry.CommandMove && !*c.Copy
	return !source.plugin && (isDeletingMove || c.Kind == registry.CommandClear || c.Kind == registry.CommandCompress)
}

// mayWatch reports whether a command has a reason to wait for its source's next store.
func (o *oracle) mayWatch(c *simCommand) bool {
	source := o.fleet.engines[c.Source.Instance]
	return c.canHarm(source) && source.hasStoredForLong(c.accepted.Add(-longestWatch), c.accepted.Add(longestWatch))
}

// hasStoredForLong reports whether a worker of the engine has stored a chunk between two times, and had by then done so
// for shortestService, without a pause of that length.
func (e *engine) hasStoredForLong(from, to time.Time) bool {
	streaks := map[*rank]interval{}
	return slices.ContainsFunc(e.stores, func(s store) bool {
		streak := streaks[s.rank]
		if s.at.Sub(streak.to) > shortestService {
			streak.from = s.at
		}
		streak.to = s.at
		streaks[s.rank] = streak
		return s.at.Sub(streak.from) >= shortestService && interval{from.Add(-justNow), to}.contains(s.at)
	})
}

// hasSteadyTraffic reports whether the index has learned of the worker's new prompts all the time.
func (r *rank) hasSteadyTraffic(from, to time.Time) bool {
	for _, s := range r.engine.stores {
		if s.rank == r && s.first >= firstTrafficKey && s.at.After(from) && s.at.Sub(from) <= steadyPause {
			from = s.at
		}
	}
	return to.Sub(from) <= steadyPause
}
