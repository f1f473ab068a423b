package promptkeys

import (
	"cmp"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/registry"
)

// recordMatches updates the hit statistics of the candidates that matched. Each candidate for which the prompt has a
// full chunk is also put in use, and is recorded for the instances that it found.
func (f *Finder) recordMatches(reg *registry.Registry, p Prompt, matches []match) {
	now := f.now().UnixMicro()
	for _, m := range matches {
		m.candidate.hits.Add(1)
		m.candidate.lastHitMicros.Store(now)
	}
	for _, m := range matches {
		c := m.candidate
		if len(p.Tokens) < c.size {
			continue // This hit does not reveal the chunk size.
		}
		if !slices.Contains(f.sets.Load().inUse, c) {
			f.markInUse(c, m.hits[0].Instance)
		}
		for _, h := range m.hits {
			f.instances.record(reg, h.Instance, c, now)
		}
	}
}

// markInUse puts a candidate in use. If maxInUse candidates are already in use, it evicts the least recently hit one.
// The instance is used only for logging.
func (f *Finder) markInUse(c *candidate, instance string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	old := f.sets.Load()
	if slices.Contains(old.inUse, c) {
		return // a concurrent lookup has already added the candidate
	}
	inUse := slices.Clone(old.inUse)
	if len(inUse) == maxInUse {
		oldest := slices.MinFunc(inUse, func(a, b *candidate) int {
			return cmp.Compare(a.lastHitMicros.Load(), b.lastHitMicros.Load())
		})
		inUse = slices.DeleteFunc(inUse, func(u *candidate) bool { return u == oldest })
	}
	sets := &candidateSets{inUse: append(inUse, c)}
	sets.unused = slices.DeleteFunc(slices.Clone(f.candidates), func(c *candidate) bool {
		return slices.Contains(sets.inUse, c)
	})
	f.sets.Store(sets)
	f.detections.Add(1)
	log := f.log.Info
	if c.everInUse.Swap(true) {
		// A fleet with more than maxInUse profiles re-adds evicted candidates constantly. Avoid flooding the log.
		log = f.log.Debug
	}
	log("hash profile detected", "profile", c.name, "chunk_size", c.size, "instance", instance,
		"in_use", len(sets.inUse))
}

const (
	// maxInstances limits the number of instances whose profile is remembered.
	maxInstances = 8192
	// sweepIntervalMicros is the minimum time between two sweeps that record starts when the table is full.
	sweepIntervalMicros = 60_000_000
)

// instanceCandidates maps each instance to the candidate with which it was last found.
//
// Concurrency: safe for concurrent use. Recording an unchanged entry takes no lock.
type instanceCandidates struct {
	byName          sync.Map   // instance ID -> *candidate
	mu              sync.Mutex // serializes writes to byName, and guards the fields below
	count           int        // number of entries in byName
	lastSweepMicros int64      // time of the last sweep by record, in Unix microseconds
}

// record stores the candidate with which an instance was found. A new instance is dropped if the table is full and no
// sweep frees an entry.
func (s *instanceCandidates) record(reg *registry.Registry, instance string, c *candidate, nowMicros int64) {
	if old, ok := s.byName.Load(instance); ok && old == c {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, exists := s.byName.Load(instance); !exists {
		if s.count == maxInstances && nowMicros-s.lastSweepMicros >= sweepIntervalMicros {
			s.lastSweepMicros = nowMicros
			s.sweep(reg)
		}
		if s.count == maxInstances {
			return
		}
		s.count++
	}
	s.byName.Store(instance, c)
}

// sweep removes the instances that are no longer registered. The caller must hold s.mu.
func (s *instanceCandidates) sweep(reg *registry.Registry) {
	s.byName.Range(func(name, _ any) bool {
		if !reg.Registered(name.(string)) {
			s.byName.Delete(name)
			s.count--
		}
		return true
	})
}

// candidate returns the candidate with which an instance was last found, or nil if none is recorded.
func (s *instanceCandidates) candidate(instance string) *candidate {
	c, ok := s.byName.Load(instance)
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
	Profiles   []ProfileStats `json:"profiles"`    // candidates that have hit or are in use, latest hit first

	Found      uint64 `json:"-"` // how often a profile was put in use
	ProbesHit  uint64 `json:"-"` // lookups that tried the candidates not in use, and found something
	ProbesMiss uint64 `json:"-"` // lookups that tried the candidates not in use, and found nothing
}

// ProfileStats are the statistics of one candidate.
type ProfileStats struct {
	Name      string   `json:"name"`
	ChunkSize int      `json:"chunk_size"`
	InUse     bool     `json:"in_use"`         // lookups try this candidate first; always true for a fixed profile
	Hits      uint64   `json:"hits"`           // number of lookups that hit with this candidate
	LastHit   int64    `json:"last_hit_us"`    // Unix microseconds; 0 if the candidate has never hit
	Instances []string `json:"instances"`      // up to 64 registered instances last found with this candidate, sorted
	Count     int      `json:"instance_count"` // length of Instances before truncation
}

// Stats returns the detection statistics. As a side effect, it removes the records of instances that are no longer
// registered.
//
// Cost: a few microseconds per hundred instances. Stats is intended for status requests and metric scrapes.
func (f *Finder) Stats(reg *registry.Registry) Stats {
	s := Stats{
		Mode: Auto, ChunkSize: f.sizes[0], ChunkSizes: slices.Clone(f.sizes), Candidates: len(f.candidates),
		Profiles: []ProfileStats{}, Found: f.detections.Load(),
		ProbesHit: f.probesHit.Load(), ProbesMiss: f.probesMiss.Load(),
	}
	if !f.auto {
		s.Mode = "fixed"
	}
	namesByCandidate := f.instances.namesByCandidate(reg)
	sets := f.sets.Load()
	for _, c := range f.candidates {
		names := slices.Sorted(slices.Values(namesByCandidate[c]))
		p := ProfileStats{
			Name:      c.name,
			ChunkSize: c.size,
			InUse:     slices.Contains(sets.inUse, c),
			Hits:      c.hits.Load(),
			LastHit:   c.lastHitMicros.Load(),
			Instances: append([]string{}, names[:min(len(names), maxListed)]...),
			Count:     len(names),
		}
		if p.InUse || p.Hits > 0 {
			s.Profiles = append(s.Profiles, p)
		}
	}
	slices.SortStableFunc(s.Profiles, func(a, b ProfileStats) int { return cmp.Compare(b.LastHit, a.LastHit) })
	return s
}

// HasFound reports whether any lookup has hit since the process started.
func (f *Finder) HasFound() bool {
	return slices.ContainsFunc(f.candidates, func(c *candidate) bool { return c.hits.Load() > 0 })
}

// HasFoundAt reports whether a lookup hit is recorded for the given LMCache instance. Only hits for prompts of at least
// one full chunk are recorded, and for at most maxInstances instances. HasFoundAt does not check that the instance is
// registered: the record of an unregistered instance remains until Stats or a full table causes its removal.
func (f *Finder) HasFoundAt(instance string) bool { return f.instances.candidate(instance) != nil }

// namesByCandidate removes the unregistered instances, and returns the IDs of the others grouped by candidate.
func (s *instanceCandidates) namesByCandidate(reg *registry.Registry) map[*candidate][]string {
	s.mu.Lock()
	s.sweep(reg)
	s.mu.Unlock()
	out := map[*candidate][]string{}
	s.byName.Range(func(name, c any) bool {
		out[c.(*candidate)] = append(out[c.(*candidate)], name.(string))
		return true
	})
	return out
}
