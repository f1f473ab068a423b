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

const (
	// sampleLength is the resolution of the rates' window.
	sampleLength = 15 * time.Second
	// lookback is how long the fleet's earlier rates are kept, to find a drop.
	lookback = time.Hour
	// retention is how long a silent run or engine is kept. It exceeds hitrate.Window, so a run that returns later
	// is too old to be counted from its start again.
	retention = 3 * hitrate.Window
)

// ledger adds up the usage that engines report. It does no I/O and reads no clock. Its times count from its creation,
// and it has exported fields so that a starting replica can copy it.
type ledger struct {
	Now     time.Duration
	Runs    map[runID]*run
	Engines map[string]*engine
	Fleet   account
}

// runID identifies a worker's process. Two that have the same name by mistake are counted separately.
type runID struct {
	registry.WorkerRef
	Run uint64
}

// run is the newest report of a process.
type run struct {
	Uptime, Heard time.Duration
	Usage         pluginwire.Usage
}

// engine covers all runs with one instance ID. Started is the start of the newest.
type engine struct {
	Account        account
	Started, Heard time.Duration
}

// account holds a total, and its recent increases, oldest first.
type account struct {
	Total   pluginwire.Usage
	Samples []sample
}

// sample is the usage that was reported in the sampleLength from Start.
type sample struct {
	Start time.Duration
	Usage pluginwire.Usage
}

func newLedger() *ledger { return &ledger{Runs: map[runID]*run{}, Engines: map[string]*engine{}} }

// enter adds what a report contains beyond the earlier ones of its run.
func (l *ledger) enter(worker registry.WorkerRef, report pluginwire.Report) {
	if report.Usage == nil {
		return
	}
	id := runID{worker, report.Run}
	uptime := time.Duration(report.UptimeMs) * time.Millisecond
	previous, isKnown := l.Runs[id]
	if !isKnown {
		previous = &run{}
	}
	increase, ok := report.Usage.Since(previous.Usage)
	if !ok || uptime < previous.Uptime || !isKnown && len(l.Runs) >= leaderrpc.MaxKeys {
		return
	}
	l.Runs[id] = &run{Uptime: uptime, Heard: l.Now, Usage: *report.Usage}
	e := l.Engines[worker.Instance]
	if e == nil {
		e = &engine{Started: l.Now - uptime}
		l.Engines[worker.Instance] = e
	}
	e.Heard = l.Now
	if !isKnown {
		e.Started = max(e.Started, l.Now-uptime)
	}
	isRecent := uptime-previous.Uptime <= hitrate.Window
	for _, a := range []*account{&e.Account, &l.Fleet} {
		if isRecent {
			a.addSample(increase, l.Now)
		}
		if isRecent || isKnown { // The whole past of an old run would be a spike in the metrics.
			a.Total = a.Total.Plus(increase)
		}
	}
}

// advance sets the time, and drops what is too old.
func (l *ledger) advance(now time.Duration) {
	l.Now = now
	maps.DeleteFunc(l.Runs, func(_ runID, r *run) bool { return now-r.Heard > retention })
	maps.DeleteFunc(l.Engines, func(_ string, e *engine) bool { return now-e.Heard > retention })
	for _, e := range l.Engines {
		e.Account.dropBefore(now - hitrate.Window)
	}
	l.Fleet.dropBefore(now - lookback - hitrate.Window)
}

// engineFigures returns the figures of an engine, or nil if it has sent no recent report.
func (l *ledger) engineFigures(instance string) *hitrate.EngineFigures {
	if !l.measures(instance) {
		return nil
	}
	return new(l.Engines[instance].Account.figures(l.Now))
}

func (l *ledger) measures(instance string) bool {
	e := l.Engines[instance]
	return e != nil && l.Now-e.Heard <= hitrate.Window
}

func (a *account) addSample(increase pluginwire.Usage, now time.Duration) {
	if increase == (pluginwire.Usage{}) {
		return
	}
	start := now.Truncate(sampleLength)
	if len(a.Samples) == 0 || a.Samples[len(a.Samples)-1].Start < start {
		a.Samples = append(a.Samples, sample{Start: start})
	}
	last := &a.Samples[len(a.Samples)-1]
	last.Usage = last.Usage.Plus(increase)
}

func (a *account) dropBefore(t time.Duration) {
	a.Samples = slices.DeleteFunc(a.Samples, func(s sample) bool { return s.Start <= t })
}

// sum returns the usage of the samples that start within a period before end.
func (a *account) sum(end, period time.Duration) (total pluginwire.Usage) {
	for _, s := range a.Samples {
		if s.Start > end-period && s.Start <= end {
			total = total.Plus(s.Usage)
		}
	}
	return total
}

func (a *account) figures(now time.Duration) hitrate.EngineFigures {
	recent := a.sum(now, hitrate.Window)
	figures := hitrate.EngineFigures{EngineRates: tokensOf(recent).Rates(), Total: tokensOf(a.Total)}
	if recent.Evictions > 0 {
		figures.EvictionAge = new(float64(recent.EvictionAgeMs) / 1000 / float64(recent.Evictions))
	}
	return figures
}

func tokensOf(u pluginwire.Usage) hitrate.EngineTokens {
	return hitrate.EngineTokens{VLLM: u.VLLM, LMCache: u.LMCache, Peer: u.Peer, Computed: u.Computed,
		Evicted: u.Evicted, Cleared: u.Cleared}
}
