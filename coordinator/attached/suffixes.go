package attached

import "slices"

// New weights or settings give an engine another suffix (see chunks.CutSuffix). The chunks of the previous one stay
// until they are evicted, but no longer serve anyone. This file tells the two apart.

// running counts the engines of one model in the whole fleet.
type running struct {
	counts   map[string]int // by suffix
	suffixes []string       // the sorted keys of counts; replaced, never modified
}

// update applies a change to a server, and keeps the totals of the fleet in step. The caller holds t.mu.
func (t *Table) update(s *server, change func()) {
	before := *s
	before.engines = slices.Clone(s.engines)
	change()
	sameEngine := func(a, b sighting) bool { return a.Engine == b.Engine }
	if s.known == before.known && slices.EqualFunc(s.engines, before.engines, sameEngine) {
		return
	}
	t.count(s, 1)
	t.count(&before, -1)
	t.notify()
}

// count adds a server to the totals if delta is 1, and removes it if delta is -1. The caller holds t.mu.
func (t *Table) count(s *server, delta int) {
	if !s.known {
		t.unknown += delta
	}
	for _, seen := range s.engines {
		t.sawSuffix = t.sawSuffix || seen.Suffix != ""
		r := t.models[seen.Model]
		if r.counts == nil {
			r.counts = map[string]int{}
		}
		r.counts[seen.Suffix] += delta
		switch i, listed := slices.BinarySearch(r.suffixes, seen.Suffix); {
		case !listed:
			r.suffixes = slices.Insert(slices.Clone(r.suffixes), i, seen.Suffix)
		case r.counts[seen.Suffix] == 0:
			r.suffixes = slices.Concat(r.suffixes[:i], r.suffixes[i+1:])
			delete(r.counts, seen.Suffix)
		}
		t.models[seen.Model] = r
		if len(r.counts) == 0 {
			delete(t.models, seen.Model)
		}
	}
}

// notify announces a change of the engines, unless the fleet has never used suffixes. The caller holds t.mu.
func (t *Table) notify() {
	if !t.sawSuffix {
		return
	}
	t.version++
	if t.changed != nil {
		close(t.changed)
		t.changed = nil
	}
}

// Version returns a number that changes with the results of IsSuperseded and IsObsolete, and a channel that is closed
// at its next change.
func (t *Table) Version() (uint64, <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.changed == nil {
		t.changed = make(chan struct{})
	}
	return t.version, t.changed
}

// Running returns the sorted suffixes of a model's engines in the fleet, with "" for engines that have none. complete
// is true if there are some, and the engines of all servers are known. The caller must not modify the slice.
func (t *Table) Running(model string) (suffixes []string, complete bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	suffixes = t.models[model].suffixes
	return suffixes, len(suffixes) > 0 && t.unknown == 0
}

// IsObsolete reports whether the fleet is known to run a model, but only with other suffixes.
func (t *Table) IsObsolete(model, suffix string) bool {
	suffixes, complete := t.Running(model)
	return complete && !slices.Contains(suffixes, suffix)
}

// IsSuperseded reports whether a server is known to run a model, but only with other suffixes.
func (t *Table) IsSuperseded(id, model, suffix string) (superseded bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	s := t.servers[id]
	if s == nil || !s.known {
		return false
	}
	for _, seen := range s.engines {
		if seen.Model == model && seen.Suffix == suffix {
			return false
		}
		superseded = superseded || seen.Model == model
	}
	return superseded
}

// Of returns the engines that are attached to a server. known is false if it may have others.
func (t *Table) Of(id string) (engines []Engine, known bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	s := t.servers[id]
	if s == nil {
		return nil, false
	}
	for _, seen := range s.engines {
		engines = append(engines, seen.Engine)
	}
	return engines, s.known
}

// Suffixes returns the sorted suffixes of the engines with a model and a world size.
func Suffixes(engines []Engine, model string, world int) (suffixes []string) {
	for _, e := range engines {
		if e.Model == model && min(e.World, maxWorld+1) == min(world, maxWorld+1) {
			suffixes = append(suffixes, e.Suffix)
		}
	}
	slices.Sort(suffixes)
	return slices.Compact(suffixes)
}
