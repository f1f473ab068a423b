// Package attached tracks which engines are attached to each MP server. A server can load only the chunks of a model
// and world size for which an engine has registered its KV cache, so routers must not be sent to it for any others.
//
// The knowledge is local to a replica. It comes from the server's status, which the prober requests about once a
// minute, and in between from the server's stores and reads, which only an attached engine causes.
//
// Callers: coordinator/directory feeds the events, coordinator/servers the status. Lookups for routers read the table.
package attached

import (
	"maps"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/internal/p2p"
)

const (
	// maxEngines is the number of distinct engines per server beyond which its engines count as unknown.
	maxEngines = 64
	// maxWorld is the largest world size that a key's kv_rank holds without overlap.
	maxWorld = 0xff
)

// Engine stands for all engines with one model name, as LMCache knows it, and one world size.
type Engine struct {
	Model string
	World int
}

// Table holds the engines of the servers that are being probed. The zero value is empty.
//
// Concurrency: all methods may be called from any goroutine.
type Table struct {
	mu      sync.RWMutex
	servers map[string]*server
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

// add records an engine. If there are too many, the server's engines become unknown.
func (s *server) add(e Engine, activity uint64) {
	e.World = min(e.World, maxWorld+1)
	switch i := slices.IndexFunc(s.engines, func(seen sighting) bool { return seen.Engine == e }); {
	case i >= 0:
		s.engines[i].activity = max(s.engines[i].activity, activity)
	case len(s.engines) < maxEngines:
		s.engines = append(s.engines, sighting{Engine: e, activity: activity})
	default:
		s.known = false
	}
}

// Track starts tracking a server, or starts again after a new registration. Its engines are unknown until Set.
func (t *Table) Track(id string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.servers == nil {
		t.servers = map[string]*server{}
	}
	t.servers[id] = &server{}
}

// Forget stops tracking a server.
func (t *Table) Forget(id string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.servers, id)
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
	s.known = engines != nil
	s.engines = slices.DeleteFunc(s.engines, func(seen sighting) bool { return seen.activity <= since })
	for _, e := range engines {
		s.add(e, 0)
	}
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
		s.add(Engine{Model: families[i].Model, World: max(int(families[i].Ranks>>24), 1)}, s.activity)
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

// MayLoad reports whether a server has an engine with a model and world size, or whether that is unknown.
func (t *Table) MayLoad(id string, e Engine) bool {
	e.World = min(e.World, maxWorld+1)
	t.mu.RLock()
	defer t.mu.RUnlock()
	s := t.servers[id]
	return s == nil || !s.known || slices.ContainsFunc(s.engines, func(seen sighting) bool { return seen.Engine == e })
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
