package directory

import (
	"bytes"
	"iter"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file indexes the chunks of leases from format level 5 on. Agents lease millions of chunks, so the index has no
// pointers and no order, and snapshots omit it: it is rebuilt from the leases.
//
// A chunk's weight is the number of bytes with which it counts against its tenant's lease share. It counts once,
// however many leases name it.

const (
	// maxLeasedChunks limits the distinct chunks of all leases. All replicas must use the same value.
	maxLeasedChunks = 8_000_000
	// maxChunkWeight is the most that one chunk counts against a lease share, in bytes.
	maxChunkWeight = 1<<weightBits - 1
	// weightBits leaves 24 bits of a leasedChunk for its count. MaxPinBytes allows fewer leases than that.
	weightBits = 40
)

// WeightRun gives the size at which consecutive chunks of a lease count against the tenant's lease share.
type WeightRun struct {
	Chunks int64
	Bytes  int64 // per chunk, for all ranks together
}

// leasedChunk holds the number of leases that name a chunk, and the weight on which they all agree.
type leasedChunk uint64

func newLeasedChunk(leases, weight int64) leasedChunk {
	return leasedChunk(leases<<weightBits | weight)
}

func (c leasedChunk) leases() int64 { return int64(c >> weightBits) }
func (c leasedChunk) weight() int64 { return int64(c & maxChunkWeight) }

// leasedChunks indexes the leased chunks of one scope by a 64-bit fingerprint of their hashes. A collision is the same
// on all replicas, and at worst protects a chunk that has no lease.
type leasedChunks map[uint64]leasedChunk

// get returns the entry of a chunk, which is zero if no lease names it.
func (m leasedChunks) get(hash []byte) leasedChunk { return m[xxh3.Hash(hash)] }

// leasesOf returns the index of an interned scope, or nil if no pin object uses the scope.
func (t *pinTable) leasesOf(scope *PinScope) leasedChunks {
	if use := t.scopes[*scope]; use != nil {
		return use.leased
	}
	return nil
}

// leaseView gives scans of the table of placements access to the lease indexes. A scan holds that table's lock, so it
// must not take Directory.mu, and the indexes are too large to copy. The set of scopes is fixed when the view is
// created, but their chunks are current.
type leaseView map[chunks.Namespace][]*scopeUse

// viewLeases returns a view of the scopes that have indexed leases. The caller must not hold d.mu.
func (d *Directory) viewLeases() leaseView {
	var uses []*scopeUse
	d.mu.RLock()
	for _, use := range d.pinTable.scopes {
		if len(use.leased) > 0 {
			uses = append(uses, use)
		}
	}
	d.mu.RUnlock()
	view := make(leaseView, len(uses))
	for _, use := range uses {
		view[use.scope.Namespace] = append(view[use.scope.Namespace], use)
	}
	return view
}

// contains reports whether a lease of any world size covers a chunk.
func (v leaseView) contains(space chunks.Namespace, hash []byte) bool {
	if len(v) == 0 {
		return false
	}
	var buffer [4]chunks.Tags
	for _, tags := range space.Tags.AppendSelectors(buffer[:0]) {
		space.Tags = tags
		for _, use := range v[space] {
			use.leasedMu.RLock()
			chunk := use.leased.get(hash)
			use.leasedMu.RUnlock()
			if chunk != 0 {
				return true
			}
		}
	}
	return false
}

// isIndexedLease reports whether the object's chunks are in a leasedChunks index instead of pinTable.chunks.
func (t *pinTable) isIndexedLease(o *PinObject) bool { return t.level5 && o != nil && o.Until != 0 }

// sharedLeaseChunks returns the length of the common prefix of a lease and the lease that it replaces. old may be nil.
func (t *pinTable) sharedLeaseChunks(o, old *PinObject) int {
	if !t.isIndexedLease(o) || !t.isIndexedLease(old) || o.Scope != old.Scope {
		return 0
	}
	return commonPinChunks(o, old, 0)
}

// untouchedChunks returns how many leading chunks keep their index entries when o replaces old. When a lease moves to
// the next turn of a conversation, only the new chunks then cost time. A request for the same prompt weighs all chunks
// again.
func (t *pinTable) untouchedChunks(o, old *PinObject) int {
	if old == nil || o.Prompt == old.Prompt {
		return 0
	}
	return t.sharedLeaseChunks(o, old)
}

// commonPinChunks returns the number of leading chunks that two objects share. It skips the first known chunks.
func commonPinChunks(a, b *PinObject, known int) int {
	n := known
	for end := min(a.numChunks(), b.numChunks()); n < end && bytes.Equal(a.hash(n), b.hash(n)); {
		n++
	}
	return n
}

// weights yields the position and the weight of a lease's chunks, starting at the given position.
func (o *PinObject) weights(from int) iter.Seq2[int, int64] {
	return func(yield func(int, int64) bool) {
		start := 0
		for _, run := range o.Weights {
			end := start + int(run.Chunks)
			for i := max(start, from); i < end; i++ {
				if !yield(i, run.Bytes) {
					return
				}
			}
			start = end
		}
	}
}

// appendWeight appends the weight of one chunk. It may modify the last run.
func appendWeight(runs []WeightRun, weight int64) []WeightRun {
	if last := len(runs) - 1; last >= 0 && runs[last].Bytes == weight {
		runs[last].Chunks++
		return runs
	}
	return append(runs, WeightRun{Chunks: 1, Bytes: weight})
}

// leadingWeights returns a copy of the runs of the first n chunks.
func leadingWeights(runs []WeightRun, n int64) (leading []WeightRun) {
	for _, run := range runs {
		run.Chunks = min(run.Chunks, n)
		if run.Chunks == 0 {
			break
		}
		leading = append(leading, run)
		n -= run.Chunks
	}
	return leading
}

// hasValidWeights reports whether an object from a snapshot has a weight for each chunk if it is an indexed lease, and
// no weights otherwise.
func (t *pinTable) hasValidWeights(o *PinObject) bool {
	if !t.isIndexedLease(o) {
		return len(o.Weights) == 0
	}
	left := int64(o.numChunks())
	for _, run := range o.Weights {
		if run.Chunks <= 0 || run.Chunks > left || run.Bytes < 0 || run.Bytes > maxChunkWeight {
			return false
		}
		left -= run.Chunks
	}
	return left == 0
}

// referenceLease adds (+1) or removes (-1) a lease's references to its chunks, starting at the given position.
func (t *pinTable) referenceLease(use *scopeUse, o *PinObject, sign int64, from int) {
	use.leasedMu.Lock()
	defer use.leasedMu.Unlock()
	if use.leased == nil {
		use.leased = leasedChunks{}
	}
	before := len(use.leased)
	var addedBytes int64
	for i, weight := range o.weights(from) {
		key := xxh3.Hash(o.hash(i))
		chunk := use.leased[key]
		leases := chunk.leases() + sign
		switch {
		case leases == 0:
			delete(use.leased, key)
			addedBytes -= chunk.weight()
		case sign > 0:
			use.leased[key] = newLeasedChunk(leases, weight)
			addedBytes += weight - chunk.weight()
		default:
			use.leased[key] = newLeasedChunk(leases, chunk.weight())
		}
	}
	addCount(t.leasedBytes, o.Scope.Salt, addedBytes)
	t.numLeased += len(use.leased) - before
}

// leaseFits reports whether the distinct leased chunks stay within their limit if o replaces old, which may be nil.
func (t *pinTable) leaseFits(o, old *PinObject) bool {
	shared := t.sharedLeaseChunks(o, old)
	if t.numLeased+o.numChunks()-shared <= maxLeasedChunks {
		return true // The lease fits even if no other lease names any of its new chunks.
	}
	growth := 0
	leased := t.leasesOf(o.Scope)
	for i := shared; i < o.numChunks(); i++ {
		if leased.get(o.hash(i)) == 0 {
			growth++
		}
	}
	for range t.chunksOnlyIn(old, shared) {
		growth--
	}
	return growth <= 0 || t.numLeased+growth <= maxLeasedChunks
}

// chunksOnlyIn yields the chunks that no lease but o names, starting at the given position. o may be any object or nil.
func (t *pinTable) chunksOnlyIn(o *PinObject, from int) iter.Seq[leasedChunk] {
	return func(yield func(leasedChunk) bool) {
		if !t.isIndexedLease(o) {
			return
		}
		leased := t.leasesOf(o.Scope)
		for i := from; i < o.numChunks(); i++ {
			if chunk := leased.get(o.hash(i)); chunk.leases() == 1 && !yield(chunk) {
				return
			}
		}
	}
}

// weighIndexedLease sets o.Weights, and returns the tenant's leased bytes once o has replaced old, which may be nil. A
// chunk that another lease names keeps its weight, so all leases of a chunk agree.
func (d *Directory) weighIndexedLease(o, old *PinObject) (tenantBytes int64) {
	t := &d.pinTable
	shared := t.sharedLeaseChunks(o, old)
	untouched := t.untouchedChunks(o, old)
	o.Weights = nil
	if untouched > 0 {
		o.Weights = leadingWeights(old.Weights, int64(untouched))
	}
	tenantBytes = d.leasedBytes(o.Scope.Salt)
	leased := t.leasesOf(o.Scope)
	weigh := d.chunkWeigher(o.Scope)
	for i := untouched; i < o.numChunks(); i++ {
		chunk := leased.get(o.hash(i))
		weight := chunk.weight()
		onlyInOldLease := chunk.leases() == 1 && i < shared
		if chunk.leases() == 0 || onlyInOldLease {
			weight = min(weigh(o.hash(i)), maxChunkWeight)
		}
		tenantBytes += weight - chunk.weight()
		o.Weights = appendWeight(o.Weights, weight)
	}
	for chunk := range t.chunksOnlyIn(old, shared) {
		tenantBytes -= chunk.weight()
	}
	return tenantBytes
}

// upgrade switches the table to the rules of format level 5, and moves the chunks of its leases to their own index.
// The first pin entry of that level calls it. The caller holds Directory.mu.
func (t *pinTable) upgrade() {
	if t.level5 {
		return
	}
	leases := slices.DeleteFunc(t.objects.toSlice(), func(o PinObject) bool { return o.Until == 0 })
	for i := range leases {
		o := &leases[i]
		for c := range o.numChunks() {
			chunk, _ := t.chunks.get(chunkRef{scope: o.Scope, hash: string(o.hash(c))})
			o.Weights = appendWeight(o.Weights, min(chunk.LeasedBytes, maxChunkWeight))
		}
	}
	for i := range leases {
		t.referenceChunks(&leases[i], -1)
	}
	t.level5 = true
	for _, o := range leases {
		t.referenceLease(t.scopes[*o.Scope], &o, +1, 0)
		t.objects.set(o.key(), o)
	}
}

// distinctLeaseChunks yields each indexed lease, oldest first, with the position of its first chunk that no older lease
// of the scope names. It works on a captured table.
//
// A chunk's hash covers all chunks before it, so the leases of a scope form a tree. Only its branches are recorded.
func (t *pinTable) distinctLeaseChunks() iter.Seq2[*PinObject, int] {
	return func(yield func(*PinObject, int) bool) {
		branches := map[chunkRef]*PinObject{} // first chunk of a branch -> the oldest lease on that branch
		for o := range t.objects.each() {
			if !t.isIndexedLease(o) {
				continue
			}
			first := 0
			for first < o.numChunks() {
				ref := chunkRef{scope: o.Scope, hash: string(o.hash(first))}
				older := branches[ref]
				if older == nil {
					branches[ref] = o
					break
				}
				first = commonPinChunks(o, older, first+1)
			}
			if !yield(o, first) {
				return
			}
		}
	}
}

// pinnedHashes yields the hash of every chunk that a pin object protects. A hash may be yielded more than once.
func (d *Directory) pinnedHashes() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		d.mu.RLock()
		table := d.pinTable.capture()
		d.mu.RUnlock()
		for chunk := range table.chunks.each() {
			if !yield([]byte(chunk.Hash)) {
				return
			}
		}
		for o, first := range table.distinctLeaseChunks() {
			for i := first; i < o.numChunks(); i++ {
				if !yield(o.hash(i)) {
					return
				}
			}
		}
	}
}
