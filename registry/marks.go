package registry

import (
	"maps"
	"slices"
	"sync"
)

// Marks record what commands have done to cached chunks, which cache events do not show. They exist from Level8 on.

// MarkKind says what a mark records.
type MarkKind string

const (
	// MarkCompressed is a chunk that may be compressed. LMCache would transfer another chunk's data in its place.
	MarkCompressed MarkKind = "compressed"
	// MarkCompressedPrompt stands for all chunks of a compressed prompt whose keys are unknown. Its key is a hash of
	// the prompt.
	MarkCompressedPrompt MarkKind = "compressed prompt"
	// MarkMoved is a chunk that was sent or received in a move. Without the plugin, LMCache never evicts it.
	MarkMoved MarkKind = "moved"
	// MarkPinned is a chunk that was pinned on an engine that cannot release pins. It exists from Level10 on.
	MarkPinned MarkKind = "pinned"
)

// IsCompression reports whether marks of this kind stand for compressed chunks.
func (k MarkKind) IsCompression() bool { return k == MarkCompressed || k == MarkCompressedPrompt }

// markKinds is append-only, because a kind's index is its encoding.
var markKinds = []MarkKind{MarkCompressed, MarkCompressedPrompt, MarkMoved, MarkPinned}

// markRetention is how long marks outlive their worker, which may have been removed while its engine still runs.
const markRetention = 24 * hour

// Mark is the record of one chunk.
type Mark struct {
	Key Key
	// Head is a hash of the first tokens of the chunk's prompt. It relates prompts whose keys are unknown.
	// For MarkPinned, it is a hash of the whole prompt that owns the pin, or a value that matches no prompt.
	Head uint64
	// Evictions is the number of evictions of the key after which the mark ends.
	Evictions int64
}

// EvictionsPerCompression is what a compression adds to Mark.Evictions. LMCache reports one eviction when it replaces
// a chunk with the compressed form, and another when it drops or decompresses that.
const EvictionsPerCompression = 2

// MarkChange adds or removes marks on some ranks of an instance.
type MarkChange struct {
	Target Target
	Ranks  []int64
	Kind   MarkKind
	Keys   []Key
	Head   uint64
	// Evictions is added to each mark. 0 removes the marks.
	Evictions int64
}

// markSet holds the marks of one kind in one location of a worker. byKey shadows MarkSetState.Marks.
type markSet struct {
	MarkSetState
	byKey map[Key]Mark     // changed only by put and remove
	index *compressedIndex // of the table
}

func (set *markSet) put(m Mark) {
	set.remove(m.Key)
	set.byKey[m.Key] = m
	set.index.count(set.Kind, m, 1)
}

func (set *markSet) remove(key Key) {
	if m, marked := set.byKey[key]; marked {
		delete(set.byKey, key)
		set.index.count(set.Kind, m, -1)
	}
}

func (set *markSet) clear() {
	for key := range set.byKey {
		set.remove(key)
	}
}

// markTable holds all marks. The writer holds both Registry.mu and mu, and a reader needs either, so that P2P lookups
// do not wait for unrelated changes.
type markTable struct {
	mu       sync.RWMutex
	byWorker map[WorkerRef][]*markSet // no set is empty

	compressed compressedIndex // derived from byWorker
}

// find returns a set, or nil.
func (t *markTable) find(ref StreamRef, kind MarkKind) *markSet {
	for _, set := range t.byWorker[ref.WorkerRef] {
		if set.Stream == ref && set.Kind == kind {
			return set
		}
	}
	return nil
}

// add creates a set.
func (t *markTable) add(state MarkSetState) *markSet {
	set := &markSet{MarkSetState: state, byKey: make(map[Key]Mark, len(state.Marks)), index: &t.compressed}
	set.Marks = nil
	for _, m := range state.Marks {
		set.put(m)
	}
	t.byWorker[state.Stream.WorkerRef] = append(t.byWorker[state.Stream.WorkerRef], set)
	t.compressed.update(state.Stream.WorkerRef, t.byWorker[state.Stream.WorkerRef])
	return set
}

// update calls change for each set of a worker, and drops the sets that become empty.
func (t *markTable) update(w WorkerRef, change func(*markSet)) {
	if len(t.byWorker[w]) == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, set := range t.byWorker[w] {
		change(set)
	}
	t.prune(w)
}

func (t *markTable) prune(w WorkerRef) {
	t.byWorker[w] = slices.DeleteFunc(t.byWorker[w], func(set *markSet) bool { return len(set.byKey) == 0 })
	if len(t.byWorker[w]) == 0 {
		delete(t.byWorker, w)
	}
	t.compressed.update(w, t.byWorker[w])
}

// adjust adds to the evictions of a mark, and removes it if none are left.
func (set *markSet) adjust(m Mark, evictions int64) {
	m.Evictions += evictions
	if m.Evictions > 0 {
		set.put(m)
	} else {
		set.remove(m.Key)
	}
}

func (t *markTable) apply(c MarkChange, now Micros) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, rank := range c.Ranks {
		ref := StreamRef{WorkerRef{c.Target.Instance, rank}, c.Target.Location}
		set := t.find(ref, c.Kind)
		if set == nil {
			set = t.add(MarkSetState{Stream: ref, Kind: c.Kind, Seen: now})
			set.byKey = make(map[Key]Mark, len(c.Keys))
		}
		for _, key := range c.Keys {
			if c.Evictions == 0 {
				set.remove(key)
			} else {
				set.adjust(Mark{Key: key, Head: c.Head, Evictions: set.byKey[key].Evictions}, c.Evictions)
			}
		}
		t.prune(ref.WorkerRef)
	}
}

// markedEvictions counts the evictions of marked chunks in a run.
type markedEvictions struct{ moved, compressed int64 }

// countEvictions updates a stream's marks for a run that is about to be applied.
func (t *markTable) countEvictions(st *stream, o Ops) (n markedEvictions) {
	t.update(st.worker.WorkerRef, func(set *markSet) {
		if set.Stream.Location != st.Location {
			return
		}
		for i, key := range o.Keys {
			m, marked := set.byKey[key]
			if !marked || !o.Evict.Has(i) {
				continue
			}
			set.adjust(m, -1)
			if set.Kind == MarkMoved {
				n.moved++
			} else if set.Kind.IsCompression() {
				n.compressed++
			}
		}
	})
	return n
}

// drop removes the marks of a worker whose engine has restarted.
func (t *markTable) drop(w WorkerRef) { t.update(w, (*markSet).clear) }

// dropMarksMissingFromSync removes the marks of the chunks that a completed full sync did not list. A chunk that was
// evicted during the sync keeps its mark, because its compressed form may be about to be reported.
func (r *Registry) dropMarksMissingFromSync(st *stream, s *fullSync) {
	r.marks.update(st.worker.WorkerRef, func(set *markSet) {
		if set.Stream.Location != st.Location || set.Kind == MarkCompressedPrompt {
			return
		}
		for key := range set.byKey {
			if _, evicted := s.Evicted[key]; !evicted && !r.Holds(set.Stream, key) {
				set.remove(key)
			}
		}
	})
}

// expireMarks drops the marks of workers that have been gone for markRetention.
func (r *Registry) expireMarks() {
	for w := range r.marks.byWorker {
		r.marks.update(w, func(set *markSet) {
			if r.workers[w] != nil || set.Seen == 0 {
				set.Seen = r.state.Time
			} else if r.state.Time-set.Seen > markRetention {
				set.clear()
			}
		})
	}
}

// mayServeCompressed reports whether a peer that reads the keys from a worker could be sent a compressed chunk. The
// location is irrelevant, because workers serve their CPU cache whichever one the peer was offered.
func (t *markTable) mayServeCompressed(w WorkerRef, keys []Key) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for _, set := range t.byWorker[w] {
		switch set.Kind {
		case MarkCompressedPrompt:
			return true
		case MarkCompressed:
			if slices.ContainsFunc(keys, func(key Key) bool { return set.byKey[key].Evictions > 0 }) {
				return true
			}
		}
	}
	return false
}

// HasMarks reports whether a worker has a mark of any of the kinds.
func (r *Registry) HasMarks(w WorkerRef, kinds ...MarkKind) bool {
	r.marks.mu.RLock()
	defer r.marks.mu.RUnlock()
	return slices.ContainsFunc(r.marks.byWorker[w], func(set *markSet) bool { return slices.Contains(kinds, set.Kind) })
}

// Marked returns those of the keys that have a mark of one kind in a stream.
func (r *Registry) Marked(stream StreamRef, kind MarkKind, keys []Key) []Key {
	r.marks.mu.RLock()
	defer r.marks.mu.RUnlock()
	set := r.marks.find(stream, kind)
	if set == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(keys), func(key Key) bool { return set.byKey[key].Evictions == 0 })
}

// MarkOf returns a key's mark of one kind in a stream, if it has one.
func (r *Registry) MarkOf(stream StreamRef, kind MarkKind, key Key) (Mark, bool) {
	r.marks.mu.RLock()
	defer r.marks.mu.RUnlock()
	set := r.marks.find(stream, kind)
	if set == nil {
		return Mark{}, false
	}
	m, ok := set.byKey[key]
	return m, ok
}

// Marks returns copies of a worker's marks. Neither the sets nor their marks are in any particular order.
func (r *Registry) Marks(w WorkerRef) []MarkSetState {
	r.marks.mu.RLock()
	defer r.marks.mu.RUnlock()
	return r.marks.appendSets(nil, w)
}

func (t *markTable) appendSets(dst []MarkSetState, w WorkerRef) []MarkSetState {
	for _, set := range t.byWorker[w] {
		state := set.MarkSetState
		state.Marks = slices.AppendSeq(make([]Mark, 0, len(set.byKey)), maps.Values(set.byKey))
		dst = append(dst, state)
	}
	return dst
}
