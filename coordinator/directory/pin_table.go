package directory

import (
	"math"
	"slices"
)

// pinTable holds the pin objects of format level 4 and the indexes derived from them. The zero value is empty.
//
// Concurrency: Directory.mu guards the table. The writer may read it without the lock.
type pinTable struct {
	objects orderedMap[string, PinObject]     // by ID, in order of creation
	chunks  orderedMap[chunkRef, PinnedChunk] // in the order in which they were first pinned
	history pinHistory                        // recent requests, releases and expiries
	uploads []PinUpload                       // oldest first; replaced on every change

	scopes    map[PinScope]*scopeUse    // the interned scopes
	unnamed   map[ownerKind]string      // ID of a prompt's PinCounted or PinLease object
	named     map[pinOwner][]string     // IDs of a prompt's PinNamed objects, oldest first
	expiries  map[int64]map[string]bool // Unix seconds -> IDs of the objects that expire then
	renewable map[string][]string       // hash of the last chunk -> IDs of the objects that a read renews

	lastRenewal      map[string]renewal // hash of the last chunk -> latest read that was applied to renewable
	nextExpiry       int64              // no key of expiries is smaller
	renewableTenants map[string]int     // salt -> number of objects that a read renews
	leasedBytes      map[string]int64   // salt -> sum of PinnedChunk.LeasedBytes
	numKeys          int                // pinned chunks times their world sizes
	sizeBytes        int64              // usage of MaxPinBytes
}

// scopeUse is the interned copy of a scope, with the number of pin objects that use it.
type scopeUse struct {
	scope   *PinScope
	objects int
}

// chunkRef identifies a pinned chunk by its interned scope and its hash.
type chunkRef struct {
	scope *PinScope
	hash  string
}

// pinOwner identifies the prompt that owns pin objects, by its interned scope and the digest of its token IDs.
type pinOwner struct {
	scope  *PinScope
	prompt PromptDigest
}

// ownerKind identifies a prompt's only pin object of the kind PinCounted or PinLease.
type ownerKind struct {
	pinOwner
	kind PinKind
}

// init allocates the table's indexes on first use.
func (t *pinTable) init() {
	if t.scopes != nil {
		return
	}
	t.scopes = map[PinScope]*scopeUse{}
	t.unnamed = map[ownerKind]string{}
	t.named = map[pinOwner][]string{}
	t.expiries = map[int64]map[string]bool{}
	t.renewable = map[string][]string{}
	t.lastRenewal = map[string]renewal{}
	t.renewableTenants = map[string]int{}
	t.leasedBytes = map[string]int64{}
	t.nextExpiry = math.MaxInt64
}

// sharedScope returns the interned copy of a scope, or nil if no pin object uses the scope.
func (t *pinTable) sharedScope(s PinScope) *PinScope {
	if use := t.scopes[s]; use != nil {
		return use.scope
	}
	return nil
}

// unnamedObject returns a prompt's object of kind PinCounted or PinLease, or nil.
func (t *pinTable) unnamedObject(owner pinOwner, kind PinKind) *PinObject {
	id, ok := t.unnamed[ownerKind{pinOwner: owner, kind: kind}]
	if !ok {
		return nil
	}
	o, _ := t.objects.get(id)
	return o
}

// put adds an object, or replaces the object with the same ID. o.Scope must be the interned copy if there is one.
func (t *pinTable) put(o PinObject) {
	t.init()
	old, replaces := t.objects.get(o.ID)
	// Add the new references first, so that chunks which both versions name keep their position and leased bytes.
	t.reference(&o, +1)
	if replaces {
		t.reference(old, -1)
		t.unindexExpiry(old)
	}
	if !replaces || old.Kind != o.Kind {
		if replaces {
			t.unindexOwner(old)
		}
		t.indexOwner(&o)
	}
	t.indexExpiry(&o)
	t.objects.set(o.ID, o)
}

// remove removes a pin object from the table and from all indexes.
func (t *pinTable) remove(o *PinObject) {
	t.unindexExpiry(o)
	t.unindexOwner(o)
	t.reference(o, -1)
	t.objects.remove(o.ID)
}

// reference adds (+1) or removes (-1) an object's references to its scope and its chunks.
func (t *pinTable) reference(o *PinObject, sign int64) {
	use := t.scopes[*o.Scope]
	if use == nil {
		use = &scopeUse{scope: o.Scope}
		t.scopes[*o.Scope] = use
		t.sizeBytes += o.Scope.sizeBytes()
	}
	use.objects += int(sign)
	if use.objects == 0 {
		delete(t.scopes, *o.Scope)
		t.sizeBytes -= o.Scope.sizeBytes()
	}
	t.sizeBytes += sign * o.sizeBytes()

	for i := range o.numChunks() {
		if o.count(i) == 0 {
			continue
		}
		ref := chunkRef{scope: o.Scope, hash: string(o.hash(i))}
		if !t.chunks.has(ref) {
			t.chunks.set(ref, PinnedChunk{Scope: ref.scope, Hash: ref.hash})
			t.numKeys += o.Scope.World
		}
		chunk := t.chunks.edit(ref)
		if o.Until != 0 {
			chunk.leases += sign
		} else {
			chunk.pins += sign * o.count(i)
		}
		if o.ExactTags {
			chunk.exactPins += sign * o.count(i)
		}
		if chunk.leases == 0 {
			t.setLeasedBytes(chunk, 0)
		}
		if chunk.leases == 0 && chunk.pins == 0 {
			t.chunks.remove(ref)
			t.numKeys -= o.Scope.World
		}
	}
}

// setLeasedBytes sets a chunk's LeasedBytes and updates its tenant's total. chunk must come from orderedMap.edit.
func (t *pinTable) setLeasedBytes(chunk *PinnedChunk, bytes int64) {
	if bytes != chunk.LeasedBytes {
		addCount(t.leasedBytes, chunk.Scope.Salt, bytes-chunk.LeasedBytes)
		chunk.LeasedBytes = bytes
	}
}

// indexOwner adds a pin object to the index of its prompt's objects.
func (t *pinTable) indexOwner(o *PinObject) {
	owner := pinOwner{scope: o.Scope, prompt: o.Prompt}
	if o.Kind != PinNamed {
		t.unnamed[ownerKind{pinOwner: owner, kind: o.Kind}] = o.ID
		return
	}
	// A lease that becomes a named pin may be older than the prompt's other named pins.
	ids := t.named[owner]
	at := len(ids)
	for ; at > 0; at-- {
		if other, _ := t.objects.get(ids[at-1]); other.Created <= o.Created {
			break
		}
	}
	t.named[owner] = slices.Insert(ids, at, o.ID)
}

// unindexOwner removes a pin object from the index of its prompt's objects.
func (t *pinTable) unindexOwner(o *PinObject) {
	owner := pinOwner{scope: o.Scope, prompt: o.Prompt}
	if o.Kind == PinNamed {
		removeID(t.named, owner, o.ID)
	} else {
		delete(t.unnamed, ownerKind{pinOwner: owner, kind: o.Kind})
	}
}

// indexExpiry adds a lease to the index of expiry times and, if reads renew it, to the index of renewable leases.
func (t *pinTable) indexExpiry(o *PinObject) {
	if o.Until != 0 {
		t.scheduleExpiry(o.ID, o.Until)
	}
	if o.Renew > 0 {
		last := string(o.lastHash())
		t.renewable[last] = append(t.renewable[last], o.ID)
		delete(t.lastRenewal, last)
		addCount(t.renewableTenants, o.Scope.Salt, +1)
	}
}

// unindexExpiry removes a lease from the index of expiry times and from the index of renewable leases.
func (t *pinTable) unindexExpiry(o *PinObject) {
	if o.Until != 0 {
		t.cancelExpiry(o.ID, o.Until)
	}
	if o.Renew > 0 {
		last := string(o.lastHash())
		removeID(t.renewable, last, o.ID)
		delete(t.lastRenewal, last)
		addCount(t.renewableTenants, o.Scope.Salt, -1)
	}
}

// scheduleExpiry records that the pin object with an ID expires at until, in Unix seconds.
func (t *pinTable) scheduleExpiry(id string, until int64) {
	if t.expiries[until] == nil {
		t.expiries[until] = map[string]bool{}
	}
	t.expiries[until][id] = true
	t.nextExpiry = min(t.nextExpiry, until)
}

// cancelExpiry removes the expiry that scheduleExpiry has recorded for an ID at the time until.
func (t *pinTable) cancelExpiry(id string, until int64) {
	delete(t.expiries[until], id)
	if len(t.expiries[until]) == 0 {
		delete(t.expiries, until)
	}
}

// fits reports whether the table stays within MaxPins and MaxPinBytes if o replaces old, which may be nil. legacyKeys
// is the number of per-key pins, which count towards MaxPins too.
func (t *pinTable) fits(o, old *PinObject, legacyKeys int) bool {
	size := t.sizeBytes + o.sizeBytes()
	keys := t.numKeys
	if old != nil {
		size -= old.sizeBytes()
	}
	if t.scopes[*o.Scope] == nil {
		size += o.Scope.sizeBytes()
	}
	for i := range o.numChunks() {
		if !t.chunks.has(chunkRef{scope: o.Scope, hash: string(o.hash(i))}) {
			keys += o.Scope.World
		}
	}
	return size <= MaxPinBytes && keys+legacyKeys <= MaxPins
}

// addCount adds to a counter in a map, and deletes counters that reach zero.
func addCount[N int | int64](counts map[string]N, key string, delta N) {
	counts[key] += delta
	if counts[key] == 0 {
		delete(counts, key)
	}
}

// removeID removes an ID from a list in a map, and deletes lists that become empty.
func removeID[K comparable](lists map[K][]string, key K, id string) {
	ids := lists[key]
	i := slices.Index(ids, id)
	switch {
	case len(ids) == 1:
		delete(lists, key)
	case i == 0: // leases usually expire oldest first, which must not take quadratic time
		lists[key] = ids[1:]
	default:
		lists[key] = slices.Delete(ids, i, i+1)
	}
}
