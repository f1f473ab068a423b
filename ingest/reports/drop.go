package reports

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// A drop must reach minDrop, and minErrors standard errors.
const (
	minDrop   = 0.10
	minErrors = 3
)

// Cause is the likely reason for a drop.
type Cause int

const (
	NewPrompts Cause = iota // or prompts that were sent to an engine that has never held them
	Evictions
	Clears
	Restarts
)

// Drop describes a fall in the fleet's served hit rate.
type Drop struct {
	// From is the rate Ago earlier, and To the current one.
	From, To float64
	Ago      time.Duration
	Cause    Cause
	// Engines are those that the cause concerns, the most affected first. There are none for NewPrompts.
	Engines []string
}

// findDrop returns nil unless the rate has dropped. isRunning reports whether an engine is registered and alive.
func (l *ledger) findDrop(isRunning func(instance string) bool) *Drop {
	current := l.Fleet.sum(l.Now, hitrate.Window)
	peak, peakAt, found := l.findPeak(current)
	if !found {
		return nil
	}
	drop := &Drop{From: servedShare(peak), To: servedShare(current), Ago: l.Now - peakAt}
	evicted := share(current.Evicted, current) - share(peak.Evicted, peak)
	cleared := share(current.Cleared, current) - share(peak.Cleared, peak)
	rest := drop.From - drop.To - evicted - cleared
	switch max(evicted, cleared, rest) {
	case evicted:
		drop.Cause = Evictions
		drop.Engines = l.rankEngines(func(u pluginwire.Usage) uint64 { return u.Evicted })
	case cleared:
		drop.Cause = Clears
		drop.Engines = l.rankEngines(func(u pluginwire.Usage) uint64 { return u.Cleared })
	default:
		// Engines that started before the first request have had no cache to lose.
		since := max(peakAt-hitrate.Window, l.Fleet.Samples[0].Start+sampleLength, l.Now-retention)
		if engines, fleetShare := l.turnover(since, isRunning); fleetShare*drop.From >= rest/2 {
			drop.Cause, drop.Engines = Restarts, engines
		}
	}
	return drop
}

// findPeak returns the earlier window whose rate exceeds the current one most clearly, if any does.
func (l *ledger) findPeak(current pluginwire.Usage) (peak pluginwire.Usage, at time.Duration, found bool) {
	if current.Requests == 0 || current.Prompt() == 0 {
		return peak, 0, false
	}
	var largestExcess float64
	for _, s := range l.Fleet.Samples {
		earlier := l.Fleet.sum(s.Start, hitrate.Window)
		if l.Now-s.Start > lookback || earlier.Requests == 0 || earlier.Prompt() == 0 {
			continue
		}
		standardError := math.Sqrt(1/float64(earlier.Requests)+1/float64(current.Requests)) / 2
		excess := servedShare(earlier) - servedShare(current) - max(minDrop, minErrors*standardError)
		if excess >= largestExcess {
			peak, at, found, largestExcess = earlier, s.Start, true, excess
		}
	}
	return peak, at, found
}

// rankEngines returns the engines with a recent count above zero, the largest first.
func (l *ledger) rankEngines(count func(pluginwire.Usage) uint64) (names []string) {
	counts := map[string]uint64{}
	for name, e := range l.Engines {
		if n := count(e.Account.sum(l.Now, hitrate.Window)); n > 0 {
			counts[name] = n
			names = append(names, name)
		}
	}
	slices.Sort(names)
	slices.SortStableFunc(names, func(a, b string) int { return cmp.Compare(counts[b], counts[a]) })
	return names
}

// turnover returns the engines that have started or stopped since a time, and the share of the fleet that they are. An
// engine that replaces another counts once.
func (l *ledger) turnover(since time.Duration, isRunning func(string) bool) (names []string, fleetShare float64) {
	var started, stopped, unchanged int
	for name, e := range l.Engines {
		switch running := isRunning(name); {
		case running && e.Started > since:
			started++
			names = append(names, name)
		case running:
			unchanged++
		case e.Heard > since:
			stopped++
			names = append(names, name)
		}
	}
	slices.Sort(names)
	changed := max(started, stopped)
	return names, float64(changed) / float64(max(changed+unchanged, 1))
}

func share(tokens uint64, of pluginwire.Usage) float64 { return float64(tokens) / float64(of.Prompt()) }

func servedShare(u pluginwire.Usage) float64 { return 1 - share(u.Computed, u) }
