package reports

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// findDrop returns nil unless the rate has dropped. isRunning reports whether an engine is registered and alive.
func (l *ledger) findDrop(isRunning func(instance string) bool) *hitrate.Drop {
	trend := make(hitrate.Trend, len(l.Fleet.Samples))
	for i, s := range l.Fleet.Samples {
		trend[i] = hitrate.Period{Start: s.Start, Traffic: s.Usage.traffic()}
	}
	drop := trend.FindDrop(l.Now, func() (lives []hitrate.Life) {
		for name, e := range l.Engines {
			lives = append(lives,
				hitrate.Life{Name: name, Started: e.Started, Heard: e.Heard, IsRunning: isRunning(name)})
		}
		return lives
	})
	switch {
	case drop == nil:
	case drop.Cause == hitrate.Evictions:
		drop.Caches = l.rankEngines(func(c counts) uint64 { return c.Evicted })
	case drop.Cause == hitrate.Clears:
		drop.Caches = l.rankEngines(func(c counts) uint64 { return c.Cleared })
	}
	return drop
}

// rankEngines returns the engines with a recent count above zero, the largest first.
func (l *ledger) rankEngines(count func(counts) uint64) (names []string) {
	byName := map[string]uint64{}
	for name, e := range l.Engines {
		if n := count(e.Account.sum(l.Now, hitrate.Window)); n > 0 {
			byName[name] = n
			names = append(names, name)
		}
	}
	slices.Sort(names)
	slices.SortStableFunc(names, func(a, b string) int { return cmp.Compare(byName[b], byName[a]) })
	return names
}
