package directory

import (
	"math"
	"slices"
	"sync"
)

// pinTable holds the pin objects of format level 4 and the indexes derived from them. The zero value is empty.
//
// Concurrency: Directory.mu guards the table. The writer may read it without the lock.
type pinTable struct {
	objects orderedMap[pinKey, PinObject]     // in order of creation
	chunks  orderedMap[chunkRef, PinnedChunk] // in the order in which they were first pinned
	history pinHistory                        // recent requests, releases and expiries
	uploads []PinUpload                       // oldest first; replaced on every change
	// level5 is set by the first pin entry of format level 5. From then on, all pin entries follow that level's rules.
	level5 bool

	scopes    map[PinScope]*scopeUse    // the interned scopes
	tenants   map[string][]string       // ID -> salts of the tenants that use it, in no particular order
	unnamed   map[ownerKind]string      // ID of a prompt's PinCounted or PinLease object
	counted   map[uint64]pinKey         // PinObject.Created -> the PinCounted object
	named     map[pinOwner][]string     // IDs of a prompt's PinNamed objects, oldest first
	expiries  map[int64]map[pinKey]bool // Unix seconds -> the objects that expire then
	renewable map[string][]pinKey       // hash of the last chunk -> the objects that a read renews

	lastRenewal      map[string]renewal   // hash of the last chunk -> latest read that was applied to renewable
	nextExpiry       int64                // no key of expiries is smaller
	renewableTenants map[string]int       // salt -> number of objects that a read renews
	leasedBytes      map[string]int64     // salt -> total weight of the leased chunks
	numKeys          int                  // entries of chunks times their world sizes
	numLeased        int                  // entries of all scopeUse.leased
	sizeBytes        int64                // usage of MaxPinBytes below format level 5
	classBytes       [numPinClasses]int64 // usage of MaxPinBytes from format level 5 on
}

// scopeUse is the interned copy of a scope, with the number of pin objects that use it.
type scopeUse struct {
	scope   *PinScope
	objects [numPinClasses]int
	leased  leasedChunks // from format level 5 on
	// leasedMu lets a leaseView read leased without Directory.mu. The writer holds both locks to change it, and takes
	// no other lock while it holds this one.
	leasedMu sync.RWMutex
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
	t.tenants = map[string][]string{}
	t.unnamed = map[ownerKind]string{}
	t.counted = map[uint64]pinKey{}
	t.named = map[pinOwner][]string{}
	t.expiries = map[int64]map[pinKey]bool{}
	t.renewable = map[string][]pinKey{}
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
	return t.object(owner.scope.Salt, id)
}

// object returns a tenant's object with an ID, or nil.
func (t *pinTable) object(salt, id string) *PinObject {
	o, _ := t.objects.get(pinKey{salt: salt, id: id})
	return o
}

// find returns the object with an ID, or nil. If tenant is nil, the object may belong to any tenant, and ambiguous
// reports that several tenants use the ID.
func (t *pinTable) find(id string, tenant *string) (o *PinObject, ambiguous bool) {
	switch salts := t.tenants[id]; {
	case tenant != nil:
		return t.object(*tenant, id), false
	case len(salts) == 1:
		return t.object(salts[0], id), false
	default:
		return nil, len(salts) > 1
	}
}

// holderOfID returns the object that a tenant's request for an ID refers to, or nil. Below format level 5, that may be
// another tenant's object.
func (t *pinTable) holderOfID(salt, id string) *PinObject {
	if t.level5 {
		return t.object(salt, id)
	}
	o, _ := t.find(id, nil)
	return o
}

// put adds an object, or replaces the object with the same key. o.Scope must be the interned copy if there is one.
func (t *pinTable) put(o PinObject) {
	t.init()
	old, replaces := t.objects.get(o.key())
	untouched := t.untouchedChunks(&o, old)
	// Add the new references first, so that chunks which both versions name keep their position and leased bytes.
	t.reference(&o, +1, untouched)
	if replaces {
		t.reference(old, -1, untouched)
		t.unindexExpiry(old)
	} else {
		t.tenants[o.ID] = append(t.tenants[o.ID], o.Scope.Salt)
	}
	if !replaces || old.Kind != o.Kind || old.Scope != o.Scope || old.Prompt != o.Prompt {
		if replaces {
			t.unindexOwner(old)
		}
		t.indexOwner(&o)
	}
	t.indexExpiry(&o)
	t.objects.set(o.key(), o)
}

// remove removes a pin object from the table and from all indexes.
func (t *pinTable) remove(o *PinObject) {
	t.unindexExpiry(o)
	t.unindexOwner(o)
	t.reference(o, -1, 0)
	removeFromList(t.tenants, o.ID, o.Scope.Salt)
	t.objects.remove(o.key())
}

// reference adds (+1) or removes (-1) an object's references to its scope and its chunks. It skips the given number of
// leading chunks, which must be 0 unless the object is an indexed lease.
func (t *pinTable) reference(o *PinObject, sign int64, untouched int) {
	use := t.scopes[*o.Scope]
	if use == nil {
		use = &scopeUse{scope: o.Scope}
		t.scopes[*o.Scope] = use
		t.sizeBytes += o.Scope.sizeBytes()
	}
	class := o.class()
	wasUnused := use.objects[class] == 0
	use.objects[class] += int(sign)
	if wasUnused || use.objects[class] == 0 {
		t.classBytes[class] += sign * o.Scope.sizeBytes()
	}
	if use.objects == [numPinClasses]int{} {
		delete(t.scopes, *o.Scope)
		t.sizeBytes -= o.Scope.sizeBytes()
	}
	t.sizeBytes += sign * o.sizeBytes()
	t.classBytes[class] += sign * o.sizeBytes()

	if t.isIndexedLease(o) {
		t.referenceLease(use, o, sign, untouched)
	} else {
		t.referenceChunks(o, sign)
	}
}

// referenceChunks adds (+1) or removes (-1) an object's references to the entries of t.chunks.
func (t *pinTable) referenceChunks(o *PinObject, sign int64) {
	for i := range o.numChunks() {
		if o.count(i) == 0 {
			continue
		}
		ref := chunkRef{scope: o.Scope, hash: string(o.hash(i))}
		if !t.chunks.has(ref) {
			t.chunks.set(ref, PinnedChunk{Scope: ref.scope, Hash: ref.hash})
			t.numKeys += o.Scope.keysPerChunk()
		}
		chunk := t.chunks.edit(ref)
		if o.Until != 0 {
			chunk.leases += sign
		} else {
			chunk.pins += sign * o.count(i)
		}
		if o.Kind == PinCounted {
			chunk.holders.update(o, i, sign)
		}
		if o.ExactTags {
			chunk.exactPins += sign * o.count(i)
		}
		if chunk.leases == 0 {
			t.setLeasedBytes(chunk, 0)
		}
		if chunk.leases == 0 && chunk.pins == 0 {
			t.chunks.remove(ref)
			t.numKeys -= o.Scope.keysPerChunk()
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
	if o.Kind == PinCounted {
		t.counted[o.Created] = o.key()
	}
	if o.Kind != PinNamed {
		t.unnamed[ownerKind{pinOwner: owner, kind: o.Kind}] = o.ID
		return
	}
	// A pin that has moved, or a lease that becomes a named pin, may be older than the prompt's other named pins.
	ids := t.named[owner]
	at := len(ids)
	for ; at > 0; at-- {
		if t.object(o.Scope.Salt, ids[at-1]).Created <= o.Created {
			break
		}
	}
	t.named[owner] = slices.Insert(ids, at, o.ID)
}

// unindexOwner removes a pin object from the index of its prompt's objects.
func (t *pinTable) unindexOwner(o *PinObject) {
	owner := pinOwner{scope: o.Scope, prompt: o.Prompt}
	if o.Kind == PinCounted {
		delete(t.counted, o.Created)
	}
	if o.Kind == PinNamed {
		removeFromList(t.named, owner, o.ID)
	} else {
		delete(t.unnamed, ownerKind{pinOwner: owner, kind: o.Kind})
	}
}

// indexExpiry adds a lease to the index of expiry times and, if reads renew it, to the index of renewable leases.
func (t *pinTable) indexExpiry(o *PinObject) {
	if o.Until != 0 {
		t.scheduleExpiry(o.key(), o.Until)
	}
	if o.Renew > 0 {
		last := string(o.lastHash())
		t.renewable[last] = append(t.renewable[last], o.key())
		delete(t.lastRenewal, last)
		addCount(t.renewableTenants, o.Scope.Salt, +1)
	}
}

// unindexExpiry removes a lease from the index of expiry times and from the index of renewable leases.
func (t *pinTable) unindexExpiry(o *PinObject) {
	if o.Until != 0 {
		t.cancelExpiry(o.key(), o.Until)
	}
	if o.Renew > 0 {
		last := string(o.lastHash())
		removeFromList(t.renewable, last, o.key())
		delete(t.lastRenewal, last)
		addCount(t.renewableTenants, o.Scope.Salt, -1)
	}
}

// scheduleExpiry records that a pin object expires at until, in Unix seconds.
func (t *pinTable) scheduleExpiry(key pinKey, until int64) {
	if t.expiries[until] == nil {
		t.expiries[until] = map[pinKey]bool{}
	}
	t.expiries[until][key] = true
	t.nextExpiry = min(t.nextExpiry, until)
}

// cancelExpiry removes the expiry that scheduleExpiry has recorded for an object at the time until.
func (t *pinTable) cancelExpiry(key pinKey, until int64) {
	delete(t.expiries[until], key)
	if len(t.expiries[until]) == 0 {
		delete(t.expiries, until)
	}
}

// addCount adds to a counter in a map, and deletes counters that reach zero.
func addCount[K comparable, N int | int64](counts map[K]N, key K, delta N) {
	counts[key] += delta
	if counts[key] == 0 {
		delete(counts, key)
	}
}

// removeFromList removes an item from a list in a map, and deletes lists that become empty.
func removeFromList[K, V comparable](lists map[K][]V, key K, item V) {
	items := lists[key]
	i := slices.Index(items, item)
	switch {
	case len(items) == 1:
		delete(lists, key)
	case i == 0: // leases usually expire oldest first, which must not take quadratic time
		lists[key] = items[1:]
	default:
		lists[key] = slices.Delete(items, i, i+1)
	}
}
