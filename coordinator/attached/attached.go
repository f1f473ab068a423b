// Package attached tracks which engines are attached to each MP server. A server can load only the chunks of a model,
// suffix and world size for which an engine has registered its KV cache, so routers must not be sent to it for others.
//
// The knowledge is local to a replica. It comes from the server's status, which the prober requests about once a
// minute, and in between from the server's stores and reads, which only an attached engine causes.
package attached

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/p2p"
)

const (
	// maxEngines is the number of distinct engines per server beyond which its engines count as unknown.
	maxEngines = 64
	// maxWorld is the largest world size that a key's kv_rank holds without overlap.
	maxWorld = 0xff
)

// Engine stands for all engines with one model name, as the index has it, one suffix and one world size.
type Engine struct {
	Model  string
	Suffix string // what the engine plugin has appended to the name, or ""
	World  int
}

// Table holds the engines of the servers that are being probed. The zero value is empty.
//
// Concurrency: all methods may be called from any goroutine.
type Table struct {
	mu      sync.RWMutex
	servers map[string]*server

	// The totals of the fleet; see suffixes.go.
	models    map[string]running
	unknown   int // the number of servers whose engines are not known
	sawSuffix bool
	version   uint64
	changed   chan struct{} // nil while nobody waits
}

type server struct {
	known    bool // engines is complete
	engines  []sighting
	activity uint64 // batches of stores and reads
	ports    p2p.Ports
}

// sighting is an engine, with the server's activity at its latest store or read.
type sighting struct {
	Engine
	activity uint64
}

// find returns the sighting of an engine, or nil.
func (s *server) find(e Engine) *sighting {
	e.World = min(e.World, maxWorld+1)
	if i := slices.IndexFunc(s.engines, func(seen sighting) bool { return seen.Engine == e }); i >= 0 {
		return &s.engines[i]
	}
	return nil
}

// add records an engine that find does not know. If there are too many, it replaces the one that has been idle for
// longest, and the server's engines become unknown.
func (s *server) add(e Engine, activity uint64) {
	e.World = min(e.World, maxWorld+1)
	if len(s.engines) == maxEngines {
		idlest := slices.MinFunc(s.engines, func(a, b sighting) int { return cmp.Compare(a.activity, b.activity) })
		s.engines = slices.DeleteFunc(s.engines, func(seen sighting) bool { return seen == idlest })
		s.known = false
	}
	s.engines = append(s.engines, sighting{Engine: e, activity: activity})
}

// Track starts tracking a server, or starts again after a new registration. Its engines are unknown until Set.
func (t *Table) Track(id string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.servers == nil {
		t.servers = map[string]*server{}
		t.models = map[string]running{}
	}
	t.remove(id)
	t.servers[id] = &server{}
	t.count(t.servers[id], 1)
}

// Forget stops tracking a server.
func (t *Table) Forget(id string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.remove(id)
}

// remove deletes a server, if it is tracked. The caller holds t.mu, and may add the server again before it unlocks.
func (t *Table) remove(id string) {
	if s := t.servers[id]; s != nil {
		t.count(s, -1)
		delete(t.servers, id)
	}
	t.notify()
}

// Set replaces a server's engines with those in its status, or marks them as unknown if engines is nil. since is the
// result of Activity from before the status was requested: an engine that was active after that stays.
func (t *Table) Set(id string, engines []Engine, since uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.servers[id]
	if s == nil {
		return
	}
	t.update(s, func() {
		s.known = engines != nil
		s.engines = slices.DeleteFunc(s.engines, func(seen sighting) bool {
			// Without a status, the suffix that was used last is the best guess for lookups.
			isBestGuess := !s.known && seen.Suffix != "" && seen.activity == s.activity
			return seen.activity <= since && !isBestGuess && !slices.Contains(engines, seen.Engine)
		})
		for _, e := range engines {
			if s.find(e) == nil {
				s.add(e, 0)
			}
		}
	})
}

// Observe records that a server has stored or read keys of the given families.
func (t *Table) Observe(id string, families []chunks.Family) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.servers[id]
	if s == nil {
		return
	}
	s.activity++
	for i := range families {
		f := &families[i]
		e := Engine{Model: f.Model, Suffix: f.Tags.Suffix(), World: max(int(f.Ranks>>24), 1)}
		if seen := s.find(e); seen != nil {
			seen.activity = s.activity
		} else {
			t.update(s, func() { s.add(e, s.activity) })
		}
	}
}

// Activity returns a number that changes whenever a server stores or reads keys.
func (t *Table) Activity(id string) uint64 {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if s := t.servers[id]; s != nil {
		return s.activity
	}
	return 0
}

// MayLoad reports whether a server has an engine, or whether that is unknown.
func (t *Table) MayLoad(id string, e Engine) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	s := t.servers[id]
	return s == nil || !s.known || s.find(e) != nil
}

// Models returns the sorted names of the models that a server is known to have engines for. It is no method, because
// the methods of Table are part of the public API.
func Models(t *Table, id string) (models []string) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if s := t.servers[id]; s != nil {
		for _, seen := range s.engines {
			models = append(models, seen.Model)
		}
	}
	slices.Sort(models)
	return slices.Compact(models)
}

// Engines returns the distinct engines that are attached to any server of a table, in no particular order.
func Engines(t *Table) []Engine {
	t.mu.RLock()
	defer t.mu.RUnlock()
	engines := map[Engine]bool{}
	for _, s := range t.servers {
		for _, seen := range s.engines {
			engines[seen.Engine] = true
		}
	}
	return slices.Collect(maps.Keys(engines))
}
