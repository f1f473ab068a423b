package hitrate

import (
	"slices"
	"time"

	figures "github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file keeps the last hour of the whole fleet in the ledger, to find a drop of the served hit rate.

func (l *ledger) now() time.Duration { return time.Duration(l.Clock) * time.Millisecond }

// isNew reports whether a server is still warming up.
func (l *ledger) isNew(server string) bool {
	r, known := l.Servers[server]
	return known && len(l.Trend) > 0 && figures.IsNew(r.StartedAt, l.Trend[0].Start, l.now())
}

// noteRequests adds a server's recent lookups to the traffic of the current round.
func (l *ledger) noteRequests(server string, lookups uint64, increase byModel) {
	l.traffic.Requests += lookups
	for _, tokens := range increase {
		l.traffic.Prompt += tokens.Prompt
		l.traffic.Hit += min(tokens.PromptHit, tokens.Prompt)
		if l.isNew(server) {
			l.traffic.NewPrompt += tokens.Prompt
		}
	}
}

// noteRecomputed adds the tokens that a server has recently recomputed to the traffic of the current round.
func (l *ledger) noteRecomputed(server string, tokens uint64) {
	l.traffic.Misrouted += tokens
	if l.isNew(server) {
		l.traffic.NewMisrouted += tokens
	}
}

// extendTrend adds the current round to the trend, and looks for a drop.
func (l *ledger) extendTrend(registered map[string]bool) {
	now := l.now()
	if recent, _ := l.sum(figures.Window); recent.Computed > 0 || recent.Requested == recent.Hit {
		l.traffic.Compared = l.traffic.Prompt // Otherwise, the servers' stores are not being counted.
	}
	// Published ledgers share the array.
	l.Trend = slices.DeleteFunc(slices.Clone(l.Trend), func(p figures.Period) bool {
		return p.Start <= now-figures.Lookback-figures.Window
	})
	if start := now.Truncate(figures.PeriodLength); l.traffic != (figures.Traffic{}) {
		if len(l.Trend) == 0 || l.Trend[len(l.Trend)-1].Start < start {
			l.Trend = append(l.Trend, figures.Period{Start: start})
		}
		last := &l.Trend[len(l.Trend)-1]
		last.Traffic = last.Plus(l.traffic)
	}
	l.Drop = l.Trend.FindDrop(now, func() (lives []figures.Life) {
		for id, r := range l.Servers {
			lives = append(lives,
				figures.Life{Name: id, Started: r.StartedAt, Heard: r.ReadAt, IsRunning: registered[id]})
		}
		return lives
	})
}
