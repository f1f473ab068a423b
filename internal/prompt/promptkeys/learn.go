package promptkeys

import (
	"cmp"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/registry"
)

// learn remembers which candidates have hit.
func (f *Finder) learn(reg *registry.Registry, p Prompt, found []match) {
	now := f.now().UnixMicro()
	for _, hit := range found {
		hit.by.hits.Add(1)
		hit.by.last.Store(now)
	}
	for _, hit := range found {
		c := hit.by
		if len(p.Tokens) < c.size {
			continue // This hit does not reveal the chunk size.
		}
		if !slices.Contains(f.known.Load().use, c) {
			f.take(c, hit.hits[0].Instance)
		}
		for _, h := range hit.hits {
			f.instances.note(reg, h.Instance, c, now)
		}
	}
}

// take puts a candidate in use. If there are too many, it replaces the one whose last hit
// is the oldest.
func (f *Finder) take(c *candidate, instance string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	old := f.known.Load()
	if slices.Contains(old.use, c) {
		return // another lookup was faster
	}
	use := slices.Clone(old.use)
	if len(use) == maxInUse {
		oldest := slices.MinFunc(use, func(a, b *candidate) int { return cmp.Compare(a.last.Load(), b.last.Load()) })
		use = slices.DeleteFunc(use, func(u *candidate) bool { return u == oldest })
	}
	k := &known{use: append(use, c)}
	k.rest = slices.DeleteFunc(slices.Clone(f.candidates), func(c *candidate) bool { return slices.Contains(k.use, c) })
	f.known.Store(k)
	f.found.Add(1)
	log := f.log.Info
	if c.once.Swap(true) {
		log = f.log.Debug // there are more profiles than can be in use, so this happens again and again
	}
	log("hash profile detected", "profile", c.name, "chunk_size", c.size, "instance", instance, "in_use", len(k.use))
}

const (
	// maxInstances limits the number of instances whose profile is remembered.
	maxInstances = 8192
	// sweepEvery is the time between two searches for instances that are gone, in
	// microseconds, while the limit is reached.
	sweepEvery = 60_000_000
)

// instances remembers the candidate with which each instance was last found.
//
// Concurrency: any goroutine. Cost: unless there is something new, note is a map lookup
// without a lock.
type instances struct {
	by    sync.Map // string -> *candidate
	mu    sync.Mutex
	n     int
	swept int64 // registry.Micros
}

func (s *instances) note(reg *registry.Registry, instance string, c *candidate, now int64) {
	if old, ok := s.by.Load(instance); ok && old == c {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, there := s.by.Load(instance); !there {
		if s.n == maxInstances && now-s.swept >= sweepEvery {
			s.swept = now
			s.sweep(reg)
		}
		if s.n == maxInstances {
			return
		}
		s.n++
	}
	s.by.Store(instance, c)
}

// sweep forgets instances that are no longer registered. The caller holds s.mu.
func (s *instances) sweep(reg *registry.Registry) {
	s.by.Range(func(name, _ any) bool {
		if !reg.Registered(name.(string)) {
			s.by.Delete(name)
			s.n--
		}
		return true
	})
}

func (s *instances) candidate(instance string) *candidate {
	c, ok := s.by.Load(instance)
	if !ok {
		return nil
	}
	return c.(*candidate)
}

// maxListed limits the instances that are listed for one profile.
const maxListed = 64

// Stats describes the profiles that a Finder has detected since the process started. Each replica detects profiles
// independently. The JSON names are those of /admin/status.
type Stats struct {
	Mode       string         `json:"mode"` // auto or fixed
	ChunkSize  int            `json:"chunk_size"`
	ChunkSizes []int          `json:"chunk_sizes"` // all sizes that lookups try
	Candidates int            `json:"candidates"`  // combinations of profile and chunk size that lookups may try
	Profiles   []ProfileStats `json:"profiles"`    // those that have hit and those in use, the latest hit first

	Found      uint64 `json:"-"` // how often a profile was put in use
	ProbesHit  uint64 `json:"-"` // lookups that tried the candidates not in use, and found something
	ProbesMiss uint64 `json:"-"` // the same, but found nothing
}

// ProfileStats are the statistics of one candidate.
type ProfileStats struct {
	Name      string   `json:"name"`
	ChunkSize int      `json:"chunk_size"`
	InUse     bool     `json:"in_use"`         // lookups begin with it; always true for a fixed profile
	Hits      uint64   `json:"hits"`           // lookups that found something with it
	LastHit   int64    `json:"last_hit_us"`    // 0: never
	Instances []string `json:"instances"`      // registered ones that were last found with it, by name: the first 64
	Count     int      `json:"instance_count"` // total number of such instances
}

// Stats returns the statistics. It forgets instances that are no longer registered.
//
// Cost: some microseconds per hundred instances; meant for people and scrapes.
func (f *Finder) Stats(reg *registry.Registry) Stats {
	s := Stats{
		Mode: Auto, ChunkSize: f.sizes[0], ChunkSizes: slices.Clone(f.sizes), Candidates: len(f.candidates),
		Profiles: []ProfileStats{}, Found: f.found.Load(),
		ProbesHit: f.probesHit.Load(), ProbesMiss: f.probesMiss.Load(),
	}
	if !f.auto {
		s.Mode = "fixed"
	}
	by := f.instances.names(reg)
	k := f.known.Load()
	for _, c := range f.candidates {
		names := slices.Sorted(slices.Values(by[c]))
		p := ProfileStats{c.name, c.size, slices.Contains(k.use, c), c.hits.Load(), c.last.Load(),
			append([]string{}, names[:min(len(names), maxListed)]...), len(names)}
		if p.InUse || p.Hits > 0 {
			s.Profiles = append(s.Profiles, p)
		}
	}
	slices.SortStableFunc(s.Profiles, func(a, b ProfileStats) int { return cmp.Compare(b.LastHit, a.LastHit) })
	return s
}

// HasFound reports whether any lookup has found anything since the process began.
func (f *Finder) HasFound() bool {
	return slices.ContainsFunc(f.candidates, func(c *candidate) bool { return c.hits.Load() > 0 })
}

// HasFoundAt reports whether any lookup has hit at the given instance, and the instance is still registered.
func (f *Finder) HasFoundAt(instance string) bool { return f.instances.candidate(instance) != nil }

// names returns the registered instances by candidate.
func (s *instances) names(reg *registry.Registry) map[*candidate][]string {
	s.mu.Lock()
	s.sweep(reg)
	s.mu.Unlock()
	out := map[*candidate][]string{}
	s.by.Range(func(name, c any) bool {
		out[c.(*candidate)] = append(out[c.(*candidate)], name.(string))
		return true
	})
	return out
}
