package diagnose

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/ingest/reports"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// fleetReasonTTL is how long the fleet-wide miss reason is cached.
	fleetReasonTTL = time.Second
	// recentExpiryWindow is how long an expired worker counts as a likely reason for a miss.
	recentExpiryWindow = 10 * time.Minute
)

// Misses estimates the reason for a miss cheaply enough for the lookup path: it hashes nothing and tries no other
// profiles. Explain is slower and more accurate.
//
// Concurrency: safe for concurrent use.
type Misses struct {
	Finder     *promptkeys.Finder
	Reports    *reports.Collector
	fleet      atomic.Pointer[cachedReason]
	refreshing atomic.Bool // true while a goroutine refreshes the cached reason
}

// cachedReason is a fleet-wide miss reason and the time at which it was computed. The code is "" for a healthy fleet.
type cachedReason struct {
	computedAt time.Time
	code       string
}

// Why returns the code of the most likely reason for a miss. first is the key of the prompt's first chunk.
//
// Cost: about 0.3 microseconds. Once per second, one call also computes the fleet's totals. A lookup for a single
// instance lists that instance's workers on every call.
func (m *Misses) Why(reg *registry.Registry, p promptkeys.Prompt, first registry.Key, now time.Time) string {
	evicted := len(p.Tokens) > 0 && reg.WasEvicted(first) && !reg.Held(first)
	if !evicted && len(p.Tokens) < m.Finder.SmallestChunk() {
		return "short_prompt"
	}
	why := m.healthReason(reg, p.Instance, now)
	if why != "no_workers" && evicted {
		return "all_evicted"
	}
	return cmp.Or(why, "not_stored")
}

// healthReason returns the code of an instance's problem, or "". If instance is "", it returns the cached fleet-wide
// reason.
func (m *Misses) healthReason(reg *registry.Registry, instance string, now time.Time) string {
	if instance != "" {
		workers, locked := reg.TryWorkers(instance) // A lookup must not wait for the writer's lock.
		if locked && len(workers) == 0 {
			return "no_workers"
		}
		for _, w := range workers {
			if code := workerProblem(w, now).Code; code != "" && !rarelyCausesMisses(code) {
				return code
			}
		}
		return ""
	}
	old := m.fleet.Load()
	if old != nil && now.Sub(old.computedAt) < fleetReasonTTL {
		return old.code
	}
	isAnotherRefreshing := !m.refreshing.CompareAndSwap(false, true)
	if isAnotherRefreshing && old != nil {
		return old.code
	}
	fresh := &cachedReason{now, m.fleetReason(reg, now)}
	m.fleet.Store(fresh)
	m.refreshing.Store(false)
	return fresh.code
}

// rarelyCausesMisses reports whether a worker's problem is an unlikely reason for any one miss. A disk that has lost a
// few events stays marked for as long as its engine runs.
func rarelyCausesMisses(code string) bool { return code == problem.StreamLossy.Code }

// fleetReason returns the code of the fleet's problem that most likely causes misses, or "".
func (m *Misses) fleetReason(reg *registry.Registry, now time.Time) string {
	t := reg.Totals()
	switch {
	case hasRecentExpiry(reg, now):
		return "worker_expired"
	case t.Workers == 0:
		return "no_workers"
	case t.RivalWorkers > 0:
		return "same_instance_id"
	case t.SyncingWorkers+t.WantedWorkers-t.UnrepairedWorkers > 0:
		return "syncing"
	case t.UnregisteredWorkers > 0:
		return "worker_unregistered"
	case t.UnrepairedWorkers > 0:
		return "unrepaired"
	case t.Keys > 0 && !m.Finder.HasFound() && m.mayHaveUnknownProfile(reg):
		return "unknown_profile"
	}
	return ""
}

// mayHaveUnknownProfile reports whether an engine holds chunks, and has not proved that lookups compute its keys.
func (m *Misses) mayHaveUnknownProfile(reg *registry.Registry) bool {
	checks := hashChecks{}
	return slices.ContainsFunc(reg.Instances(), func(engine registry.InstanceInfo) bool {
		if engine.Keys == 0 {
			return false
		}
		h, isKnown := hashingOf(m.Reports, engine)
		return !isKnown || checks.check(m.Finder, h).Code != ""
	})
}

// hasRecentExpiry reports whether a worker that held chunks has expired recently and has not registered again.
func hasRecentExpiry(reg *registry.Registry, now time.Time) bool {
	since := registry.Micros(now.Add(-recentExpiryWindow).UnixMicro())
	return slices.ContainsFunc(reg.Departed(), func(d registry.Departed) bool {
		_, back := reg.Worker(d.WorkerRef)
		return d.Why == registry.DepartedExpired && d.Keys > 0 && d.At >= since && !back
	})
}
