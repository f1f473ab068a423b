package directory

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file applies LMCache's pins and releases from format level 14 on. A chunk's count is the sum of its counted pins
// and of its legacy pin, and a request of either form can release both.

// NamedChunks are the chunks that a request names by keys of one scope. They are distinct, and need not form a prompt.
type NamedChunks struct {
	// Scope has the world size 0 if the keys do not pack one. Here that stands for no world size, and not for all.
	Scope  PinScope
	Width  int // bytes per hash
	Hashes []byte
	// OtherRanks holds the kv_ranks in the request that are not among those of Scope.Keys.
	OtherRanks []int64
}

// Keys yields a key for each chunk and rank, in object group 0.
func (n *NamedChunks) Keys() iter.Seq[chunks.Key] {
	return func(yield func(chunks.Key) bool) {
		key := chunks.Key{Model: n.Scope.Model, Salt: n.Scope.Salt, Tags: n.Scope.Tags}
		for key.Hash = range slices.Chunk(n.Hashes, n.Width) {
			for i := range n.Scope.World + len(n.OtherRanks) {
				if key.Rank = n.rank(i); !yield(key) {
					return
				}
			}
		}
	}
}

// rank returns the i-th kv_rank of a chunk.
func (n *NamedChunks) rank(i int) int64 {
	if i < n.Scope.World {
		return chunks.KVRank(n.Scope.World, i)
	}
	return n.OtherRanks[i-n.Scope.World]
}

// only returns the same request for one chunk.
func (n *NamedChunks) only(hash []byte) *NamedChunks {
	one := *n
	one.Hashes = hash
	return &one
}

// scopedChunk is a chunk in a scope.
type scopedChunk struct {
	scope PinScope
	hash  string
}

// KeyCountRequest is the log entry that adds one count to each of some chunks, or takes one.
type KeyCountRequest struct {
	Request  uint64 // random number that identifies duplicates of the entry
	Revision uint64 // the proposer's PinRevision
	Release  bool
	Named    []NamedChunks // empty if the entry's upload is incomplete
}

// ApplyKeyCounts applies a pin or a release by keys. It is atomic and idempotent. The status is PinOK or PinStale, or
// else PinFull for a pin, and PinNotFound for a release of chunks without a count.
func (d *Directory) ApplyKeyCounts(r *KeyCountRequest) PinStatus {
	d.mu.Lock()
	defer d.mu.Unlock()
	history := &d.pinTable.history
	status, _ := history.find(requestKey(r.Request))
	switch {
	case status != 0:
		return status
	case len(r.Named) == 0 || !history.covers(r.Revision):
		return PinStale
	case r.Release:
		status = d.releaseNamed(r.Named)
	default:
		status = d.pinNamed(r.Named)
	}
	history.add(requestKey(r.Request), status)
	return status
}

// pinNamed adds one count to the legacy pin of each key, if all of them fit. The caller holds d.mu.
func (d *Directory) pinNamed(named []NamedChunks) PinStatus {
	numPins, steps := d.limitedKeys(), 0
	for _, n := range named {
		for key := range n.Keys() {
			if !d.legacyPins.has(legacyPinName(key)) {
				numPins++
			}
			steps++
			d.yieldLock(steps)
		}
	}
	if numPins > MaxPins {
		return PinFull
	}
	for _, n := range named {
		for key := range n.Keys() {
			pin := d.legacyPinOrNew(key)
			pin.Count++
			d.setLegacyPin(pin)
			steps++
			d.yieldLock(steps)
		}
	}
	return PinOK
}

// releaseNamed takes one count from each chunk, in exactly its scope. A chunk that has none there loses one in the
// scope without the plugin's suffix, which LMCache's clients do not know. All suffixes share that count, so a request
// takes it only once. The caller holds d.mu.
func (d *Directory) releaseNamed(named []NamedChunks) PinStatus {
	status := PinNotFound
	visited := map[scopedChunk]bool{}
	steps := 0
	take := func(n *NamedChunks, hashes [][]byte) (rest [][]byte) {
		for _, hash := range hashes {
			chunk := scopedChunk{n.Scope, string(hash)}
			if visited[chunk] {
				continue
			}
			visited[chunk] = true
			if d.takeFromLegacyPins(n.only(hash)) {
				status = PinOK
			} else {
				rest = append(rest, hash)
			}
			steps++
			d.yieldLock(steps)
		}
		if n.Scope.anyWorld() {
			return rest
		}
		uncounted := d.pinTable.takeFromCountedPins(&n.Scope, rest, nil)
		if len(uncounted) < len(rest) {
			status = PinOK
		}
		return uncounted
	}
	for _, n := range named {
		rest := take(&n, slices.Collect(slices.Chunk(n.Hashes, n.Width)))
		n.Scope = n.Scope.withoutSuffix()
		take(&n, rest)
	}
	return status
}

// takeFromLegacyPins takes one count from each key that has one, and reports whether any had. The caller holds d.mu.
func (d *Directory) takeFromLegacyPins(n *NamedChunks) (taken bool) {
	if d.legacyPins.len() == 0 {
		return false
	}
	for key := range n.Keys() {
		if pin := d.legacyPin(key); pin.Count > 0 {
			pin.Count--
			d.setLegacyPin(pin)
			taken = true
		}
	}
	return taken
}

// hasLegacyCount reports whether any of the keys has a count of its own. The caller holds d.mu.
func (d *Directory) hasLegacyCount(keys iter.Seq[chunks.Key]) bool {
	if d.legacyPins.len() == 0 {
		return false
	}
	for key := range keys {
		if d.legacyPin(key).Count > 0 {
			return true
		}
	}
	return false
}

// findCount returns the scope in which releaseNamed would take a count of one chunk.
func (d *Directory) findCount(chunk *NamedChunks) (_ PinScope, found bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	t, n := &d.pinTable, *chunk
	for _, n.Scope = range slices.Compact([]PinScope{n.Scope, n.Scope.withoutSuffix()}) {
		if !n.Scope.anyWorld() && len(t.holdersOf(t.sharedScope(n.Scope), n.Hashes)) > 0 || d.hasLegacyCount(n.Keys()) {
			return n.Scope, true
		}
	}
	return PinScope{}, false
}

// IsPinnedWithoutCount reports whether any of the chunks is protected, but has no count that its keys can release.
func (d *Directory) IsPinnedWithoutCount(named []NamedChunks) bool {
	for _, n := range named {
		for hash := range slices.Chunk(n.Hashes, n.Width) {
			key := chunks.Key{Hash: hash, Model: n.Scope.Model, Salt: n.Scope.Salt, Tags: n.Scope.Tags, Rank: n.rank(0)}
			if d.Pinned(key) == 0 {
				continue
			}
			// Another client may have just released the count, so the chunk must still be protected afterward.
			if _, found := d.findCount(n.only(hash)); !found && d.Pinned(key) > 0 {
				return true
			}
		}
	}
	return false
}

// releasePromptCounts takes one count from each chunk of a prompt: from own, which is its counted pin or nil, or from
// another counted pin, or else from legacy pins. The caller holds d.mu.
//
// The status is PinStale if a chunk has counted pins, but none that existed at the revision. A delayed entry must not
// release those, and a proposer that is still waiting tries again.
func (d *Directory) releasePromptCounts(scope *PinScope, hashes [][]byte, own *PinObject, revision uint64) PinStatus {
	if !d.AtLevel14() {
		if d.decrementCounts(scope, hashes, own, revision) || own != nil {
			return PinOK
		}
		return PinNotFound
	}
	t := &d.pinTable
	shared := t.sharedScope(*scope)
	if slices.ContainsFunc(hashes, func(hash []byte) bool { return t.holdersOf(shared, hash).allNewerThan(revision) }) {
		return PinStale
	}
	status := PinNotFound
	rest := t.takeFromCountedPins(scope, hashes, own)
	if len(rest) < len(hashes) {
		status = PinOK
	}
	candidates := d.legacyScopes.within(scope)
	for _, hash := range rest {
		for _, counted := range d.legacyCountsOf(hash, scope, candidates) {
			d.reduceLegacyCounts(&counted, hash, lessOne)
			status = PinOK
		}
	}
	return status
}

// legacyCountsOf returns those of the scopes within a prompt's own in which its release takes the legacy count of a
// chunk. A count without a suffix covers all suffixes, so their counts stay until it is gone. The caller holds d.mu.
func (d *Directory) legacyCountsOf(hash []byte, own *PinScope, candidates []PinScope) (counted []PinScope) {
	for _, s := range candidates {
		wider := PinScope{Namespace: own.Namespace, World: s.World}
		if d.hasLegacyCount(s.Keys(hash)) && (s == wider || !d.hasLegacyCount(wider.Keys(hash))) {
			counted = append(counted, s)
		}
	}
	return counted
}

func lessOne(count int64) int64 { return count - 1 }
