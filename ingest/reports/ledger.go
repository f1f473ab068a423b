package reports

import (
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/cluster/leaderrpc"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// retention is how long a silent run or engine is kept. It exceeds hitrate.Window, so a run that returns later is too
// old to be counted from its start again.
const retention = hitrate.WarmUpTime

// maxRuns leaves room for the tallies of several replicas.
const maxRuns = 4 * leaderrpc.MaxKeys

// ledger adds up the usage that engines report. It does no I/O and reads no clock. Its times count from its creation,
// and it has exported fields so that a starting replica can copy it.
type ledger struct {
	Now     time.Duration
	Runs    map[runID]*run
	Engines map[string]*engine
	Fleet   account
	// IsSettled is true once the totals include those of the other replicas.
	IsSettled bool
}

// runID identifies a worker's process. Two that have the same name by mistake are counted separately.
type runID struct {
	registry.WorkerRef
	Run uint64
	// IsTally is true if the run is a tally of a replica's comparer.
	IsTally bool
}

// run is the newest reading of a process. It is replaced, and never modified.
type run struct {
	Uptime, Heard time.Duration
	Usage         counts
	IsCompared    bool
}

// engine covers all runs with one instance ID. Started is the start of the newest.
type engine struct {
	Account        account
	Started, Heard time.Duration
	// Early holds the increases of tallies until the next report, so that they share a sample with their prompts.
	Early counts
}

// account holds a total, and its recent increases, oldest first.
type account struct {
	Total   counts
	Samples []sample
}

// sample is the usage that was reported in the hitrate.PeriodLength from Start.
type sample struct {
	Start time.Duration
	Usage counts
}

func newLedger() *ledger { return &ledger{Runs: map[runID]*run{}, Engines: map[string]*engine{}} }

// reading holds the totals of a run at one time.
type reading struct {
	ID     runID
	Uptime time.Duration
	Usage  counts
	// IsCompared is true if the run sends samples of what it computes.
	IsCompared bool
}

// readingOf returns false if a report has no usage.
func readingOf(e envelope) (reading, bool) {
	if e.Report.Usage == nil {
		return reading{}, false
	}
	return reading{ID: runID{WorkerRef: e.Worker, Run: e.Report.Run}, Uptime: uptimeOf(e.Report),
		Usage: countsOf(*e.Report.Usage), IsCompared: e.Report.Kind != ""}, true
}

func uptimeOf(r pluginwire.Report) time.Duration { return time.Duration(r.UptimeMs) * time.Millisecond }

// enter adds what a reading contains beyond the earlier ones of its run.
func (l *ledger) enter(r reading) {
	previous, isKnown := l.Runs[r.ID]
	if !isKnown {
		previous = &run{}
	}
	increase, ok := r.Usage.since(previous.Usage)
	e := l.Engines[r.ID.Instance]
	if !ok || r.Uptime < previous.Uptime || !isKnown && len(l.Runs) >= maxRuns || e == nil && r.ID.IsTally {
		return
	}
	l.Runs[r.ID] = &run{Uptime: r.Uptime, Heard: l.Now, Usage: r.Usage, IsCompared: r.IsCompared}
	if !r.ID.IsTally {
		e = l.hear(r, isKnown)
		if r.IsCompared {
			increase.Compared = increase.prompt()
		}
		if l.isNew(l.Now - r.Uptime) {
			increase.NewPrompt = increase.prompt()
		}
	}
	isRecent := r.Uptime-previous.Uptime <= hitrate.Window
	// The past of a run that is older than the ledger may have been exported before, and would be a spike.
	if isKnown || isRecent && r.Uptime <= l.Now {
		e.Account.Total.add(increase)
		l.Fleet.Total.add(increase)
	}
	if !isRecent {
		return
	}
	if e.Early.add(increase); !r.ID.IsTally {
		e.Account.addSample(e.Early, l.Now)
		l.Fleet.addSample(e.Early, l.Now)
		e.Early = counts{}
	}
}

// hear returns the engine that has sent a reading.
func (l *ledger) hear(r reading, isKnownRun bool) *engine {
	started := l.Now - r.Uptime
	e := l.Engines[r.ID.Instance]
	if e == nil {
		e = &engine{Started: started}
		l.Engines[r.ID.Instance] = e
	}
	if !isKnownRun {
		e.Started = max(e.Started, started)
	}
	e.Heard = l.Now
	return e
}

// isNew reports whether an engine that started at this time is still warming up.
func (l *ledger) isNew(started time.Duration) bool {
	return len(l.Fleet.Samples) > 0 && hitrate.IsNew(started, l.Fleet.Samples[0].Start, l.Now)
}

// absorb enters the recent readings of another ledger that this one lacks. It may have forgotten older ones.
func (l *ledger) absorb(other *ledger) {
	for _, isTally := range []bool{false, true} { // A tally needs its engine.
		for id, r := range other.Runs {
			isNewer := l.Runs[id] == nil || l.Runs[id].Uptime < r.Uptime
			if id.IsTally == isTally && isNewer && other.Now-r.Heard <= hitrate.Window {
				l.enter(reading{ID: id, Uptime: r.Uptime, Usage: r.Usage, IsCompared: r.IsCompared})
			}
		}
	}
}

// clone returns a copy that later changes do not affect.
func (l *ledger) clone() *ledger {
	clone := *l
	clone.Runs = maps.Clone(l.Runs)
	clone.Fleet.Samples = slices.Clone(l.Fleet.Samples)
	clone.Engines = make(map[string]*engine, len(l.Engines))
	for name, e := range l.Engines {
		clone.Engines[name] = new(*e)
		clone.Engines[name].Account.Samples = slices.Clone(e.Account.Samples)
	}
	return &clone
}

// advance sets the time, and drops what is too old.
func (l *ledger) advance(now time.Duration) {
	l.Now = now
	maps.DeleteFunc(l.Runs, func(_ runID, r *run) bool { return now-r.Heard > retention })
	maps.DeleteFunc(l.Engines, func(_ string, e *engine) bool { return now-e.Heard > retention })
	for _, e := range l.Engines {
		e.Account.dropBefore(now - hitrate.Window)
	}
	l.Fleet.dropBefore(now - hitrate.Lookback - hitrate.Window)
}

// engineFigures returns the figures of an engine, or nil if it has sent no recent report or the totals are unknown.
func (l *ledger) engineFigures(instance string) *hitrate.EngineFigures {
	if !l.IsSettled || !l.measures(instance) {
		return nil
	}
	return new(l.Engines[instance].Account.figures(l.Now))
}

func (l *ledger) measures(instance string) bool {
	e := l.Engines[instance]
	return e != nil && l.Now-e.Heard <= hitrate.Window
}

func (a *account) addSample(increase counts, now time.Duration) {
	if increase == (counts{}) {
		return
	}
	start := now.Truncate(hitrate.PeriodLength)
	if len(a.Samples) == 0 || a.Samples[len(a.Samples)-1].Start < start {
		a.Samples = append(a.Samples, sample{Start: start})
	}
	a.Samples[len(a.Samples)-1].Usage.add(increase)
}

func (a *account) dropBefore(t time.Duration) {
	a.Samples = slices.DeleteFunc(a.Samples, func(s sample) bool { return s.Start <= t })
}

// sum returns the usage of the samples that start within a period before end.
func (a *account) sum(end, period time.Duration) (total counts) {
	for _, s := range a.Samples {
		if s.Start > end-period && s.Start <= end {
			total.add(s.Usage)
		}
	}
	return total
}

func (a *account) figures(now time.Duration) hitrate.EngineFigures {
	recent := a.sum(now, hitrate.Window)
	figures := hitrate.EngineFigures{EngineRates: recent.tokens().Rates(), Total: a.Total.tokens()}
	if recent.Evictions > 0 {
		figures.EvictionAge = new(float64(recent.EvictionAgeMs) / 1000 / float64(recent.Evictions))
	}
	return figures
}
