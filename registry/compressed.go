package registry

import (
	"slices"
	"sync/atomic"
)

// This file tells lookups which instances hold compressed chunks.

// compressedIndex indexes the marks of compression, so that a lookup of an unrelated prompt need not visit them.
// markTable.mu guards the maps.
type compressedIndex struct {
	byInstance map[string][]int64 // the ranks that have such marks
	exist      atomic.Bool        // byInstance is not empty; otherwise lookups take no lock

	chunks  map[Key]int32    // the number of each key's marks of the kind MarkCompressed
	prompts map[uint64]int32 // the number of each head's marks of the kind MarkCompressedPrompt
}

// count records that a mark was added or removed.
func (c *compressedIndex) count(kind MarkKind, m Mark, change int32) {
	switch kind {
	case MarkCompressed:
		addCount(&c.chunks, m.Key, change)
	case MarkCompressedPrompt:
		addCount(&c.prompts, m.Head, change)
	}
}

func addCount[K comparable](counts *map[K]int32, key K, change int32) {
	if *counts == nil {
		*counts = map[K]int32{}
	}
	(*counts)[key] += change
	if (*counts)[key] == 0 {
		delete(*counts, key)
	}
}

// update records whether any of a worker's mark sets is one of compression.
func (c *compressedIndex) update(w WorkerRef, sets []*markSet) {
	ranks := slices.DeleteFunc(c.byInstance[w.Instance], func(rank int64) bool { return rank == w.Worker })
	if slices.ContainsFunc(sets, func(set *markSet) bool { return set.Kind.IsCompression() }) {
		ranks = append(ranks, w.Worker)
	}
	switch {
	case len(ranks) == 0:
		delete(c.byInstance, w.Instance)
	case c.byInstance == nil:
		c.byInstance = map[string][]int64{w.Instance: ranks}
	default:
		c.byInstance[w.Instance] = ranks
	}
	c.exist.Store(len(c.byInstance) > 0)
}

// FlagCompressed sets Compressed in the hits whose instances may hold a compressed chunk of a prompt, and restores the
// order of CompareHits. prompt returns the prompt's Mark.Head, and at least the keys that a hit covers, because an
// engine loads no others. It is called at most once, and only if one of the instances has compressed something.
//
// Concurrency: any goroutine, without the registry's lock. Cost: one atomic load if nothing is compressed, and one
// probe for each key if only other prompts are.
func (r *Registry) FlagCompressed(hits []Hit, prompt func() (keys []Key, head uint64)) {
	if !r.marks.compressed.exist.Load() || !r.marks.anyCompressed(hits) {
		return
	}
	keys, head := prompt()
	keys = r.marks.possiblyCompressed(keys, head)
	if len(keys) == 0 {
		return
	}
	for i := range hits {
		hits[i].Compressed = r.holdsCompressed(hits[i].Instance, keys, head)
	}
	slices.SortFunc(hits, func(a, b Hit) int { return CompareHits(&a, &b, a.Chunks, b.Chunks) })
}

// anyCompressed reports whether the instance of any hit has marks of compression.
func (t *markTable) anyCompressed(hits []Hit) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return slices.ContainsFunc(hits, func(h Hit) bool { return len(t.compressed.byInstance[h.Instance]) > 0 })
}

// possiblyCompressed returns those of a prompt's keys that any worker may hold in compressed form.
func (t *markTable) possiblyCompressed(keys []Key, head uint64) (marked []Key) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if t.compressed.prompts[head] > 0 {
		return keys
	}
	for _, key := range keys {
		if t.compressed.chunks[key] > 0 {
			marked = append(marked, key)
		}
	}
	return marked
}

// holdsCompressed reports whether any rank of an instance may hold a compressed chunk of a prompt.
func (r *Registry) holdsCompressed(instance string, keys []Key, head uint64) bool {
	r.marks.mu.RLock()
	defer r.marks.mu.RUnlock()
	for _, rank := range r.marks.compressed.byInstance[instance] {
		for _, set := range r.marks.byWorker[WorkerRef{instance, rank}] {
			wholePrompt := set.Kind == MarkCompressedPrompt && set.hasHead(head)
			if !wholePrompt && set.Kind != MarkCompressed {
				continue
			}
			for _, key := range keys {
				_, marked := set.byKey[key]
				isCovered := marked || wholePrompt
				// A mark outlives its chunk if the compression never ran.
				if isCovered && r.Holds(set.Stream, key) {
					return true
				}
			}
		}
	}
	return false
}

func (set *markSet) hasHead(head uint64) bool {
	for _, m := range set.byKey {
		if m.Head == head {
			return true
		}
	}
	return false
}
