package diagnose

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// fleetAge is how long a summary of the fleet is reused for later misses.
	fleetAge = time.Second
	// recently is how long an expired worker is considered a likely reason for a miss.
	recently = 10 * time.Minute
)

// Misses finds the most likely reason of a miss from what is available at once: it hashes nothing and tries no profile.
// Explain gives better answers.
//
// Concurrency: any goroutine.
type Misses struct {
	Finder  *promptkeys.Finder
	fleet   atomic.Pointer[summary]
	looking atomic.Bool // a goroutine is replacing fleet
}

// summary says what was wrong with the fleet; "" if nothing was.
type summary struct {
	at  time.Time
	why string
}

// Why returns the most likely reason of a miss. first is the key of the prompt's first chunk.
//
// Cost: a third of a microsecond. Once per second, one lookup also counts the fleet. A lookup for a single instance
// lists that instance every time.
func (m *Misses) Why(reg *registry.Registry, p promptkeys.Prompt, first registry.Key, now time.Time) string {
	if len(p.Tokens) < m.Finder.SmallestChunk() {
		return "short_prompt"
	}
	why := m.whyAt(reg, p.Instance, now)
	if why != "no_workers" && reg.WasEvicted(first) && !reg.Held(first) {
		return "all_evicted"
	}
	return cmp.Or(why, "not_stored")
}

// whyAt returns what is wrong with an instance, or was with the whole fleet at most a second ago.
func (m *Misses) whyAt(reg *registry.Registry, instance string, now time.Time) string {
	if instance != "" {
		workers, free := reg.TryWorkers(instance) // no lookup waits for a change of the state
		if free && len(workers) == 0 {
			return "no_workers"
		}
		for _, w := range workers {
			if flaw := flawOf(w, now); flaw.Code != "" {
				return flaw.Code
			}
		}
		return ""
	}
	old := m.fleet.Load()
	if old != nil && now.Sub(old.at) < fleetAge || !m.looking.CompareAndSwap(false, true) && old != nil {
		return old.why
	}
	look := &summary{now, m.whyAnywhere(reg, now)}
	m.fleet.Store(look)
	m.looking.Store(false)
	return look.why
}

// whyAnywhere returns what is wrong with the fleet, with the most likely reason first.
func (m *Misses) whyAnywhere(reg *registry.Registry, now time.Time) string {
	t := reg.Totals()
	switch {
	case expired(reg, now):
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
	case t.LossyStreams > 0:
		return "stream_lossy"
	case t.Keys > 0 && !m.Finder.HasFound():
		return "unknown_profile"
	}
	return ""
}

// expired reports whether a worker that held chunks has recently expired and is not back.
func expired(reg *registry.Registry, now time.Time) bool {
	since := registry.Micros(now.Add(-recently).UnixMicro())
	return slices.ContainsFunc(reg.Departed(), func(d registry.Departed) bool {
		_, back := reg.Worker(d.WorkerRef)
		return d.Why == registry.DepartedExpired && d.Keys > 0 && d.At >= since && !back
	})
}
