package directory

import (
	"bytes"
	"fmt"
	"math"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// PinStatus is the outcome of a pin or release request. With any status but PinOK, no pin has changed.
type PinStatus uint8

const (
	// PinOK means that the request took effect.
	PinOK PinStatus = 1
	// PinStale means that the request was computed from an outdated state, such as another chunk size or a pin that has
	// been released since. A proposer whose client is still waiting catches up and proposes a new request.
	PinStale PinStatus = 2
	// PinFull means that the request would exceed a limit on pins, leases or uploads.
	PinFull PinStatus = 3
	// PinOverShare means that the tenant's leases would exceed their share of its quota.
	PinOverShare PinStatus = 4
	// PinConflict means that the ID belongs to a pin of another prompt.
	PinConflict PinStatus = 5
	// PinReleased means that the request has a single-use ID whose pin has been released.
	PinReleased PinStatus = 6
	// PinNotFound means that there was nothing to release.
	PinNotFound PinStatus = 7
)

// PinRequest is the log entry that creates a prompt's pin object, or extends the existing one.
type PinRequest struct {
	Request  uint64 // random number that identifies duplicates of the entry
	Revision uint64 // the proposer's PinRevision

	// ID is the client's ID for the pin. If it is empty, the request is for the prompt's PinLease object if Until is
	// set, and for its PinCounted object otherwise.
	ID string
	// SingleUse says that ID is an idempotency key, which cannot create a second pin after the first was released.
	SingleUse bool

	Scope     PinScope
	Prompt    PromptDigest
	ChunkSize int64 // the chunk size with which the proposer hashed the prompt
	Width     int   // bytes per hash
	// Payload holds the chunk hashes, followed by TokenBytes bytes in the form of PinSource.Tokens. The token IDs and
	// Algorithm are required while the fleet has no chunk size.
	Payload    PinPayload
	TokenBytes int64
	Algorithm  string

	Until      int64   // expiry in Unix seconds; 0 for a pin without a TTL
	Renew      int64   // TTL in seconds that restarts when the last chunk is read; 0 for no renewal
	LeaseShare float64 // fraction of the tenant's quota that its leases may use

	// Level5 is set if the entry is written at format level 5, which the remaining fields need.
	Level5 bool
	// Replace moves the pin with ID to this prompt, even if the prompt does not continue the pinned one.
	Replace bool
	// Skipped is the number of leading hashes that Payload leaves out, because the pin with ID has them. The payload
	// then begins with a hash that the pin has too.
	Skipped int64

	// At is the time of the request. It is 0 below format level 14.
	At registry.Micros
}

// PinResult is the result of a PinRequest. The result of a duplicate has the original Status, and describes the object
// as it is now.
type PinResult struct {
	Status PinStatus
	ID     string // empty unless the request succeeded and the object exists
	Until  int64  // the object's expiry in Unix seconds; 0 for a pin without a TTL

	// With PinOverShare, LeasedBytes is what the tenant's leases would use and LimitBytes is what they may use. Both
	// are 0 for a duplicate.
	LeasedBytes, LimitBytes int64
}

// ApplyPin creates or extends the pin object that a request describes. It is atomic and idempotent.
func (d *Directory) ApplyPin(r *PinRequest) PinResult {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := &d.pinTable
	if r.Level5 {
		t.upgrade()
	}
	payload, complete := t.takePayload(r.Payload)
	if complete {
		payload, complete = t.restoreSkippedHashes(r, payload)
	}
	var result PinResult
	result.Status, _ = t.history.find(requestKey(r.Request))
	if result.Status == 0 { // The history has no record of the request, so it is not a duplicate.
		if !complete || d.isStalePin(r) {
			return PinResult{Status: PinStale}
		}
		old := t.objectFor(r)
		result = d.pinPrompt(r, payload)
		t.history.add(requestKey(r.Request), result.Status)
		if result.Status == PinOK && old != nil && !r.isForPromptOf(old) {
			// The pin has moved. As after an expiry, a release of its old prompt must not take other pins' counts.
			t.history.add(expiryKey(old.Scope, old.Prompt), PinOK)
		}
	}
	if o := t.objectFor(r); o != nil && result.Status == PinOK {
		result.ID = o.ID
		result.Until = o.Until
	}
	return result
}

// kind returns the kind of pin object that the request is for, which depends on whether it has an ID or a TTL.
func (r *PinRequest) kind() PinKind {
	switch {
	case r.ID != "":
		return PinNamed
	case r.Until != 0:
		return PinLease
	}
	return PinCounted
}

// hashes returns the chunk hashes in a request's payload, in memory that does not keep the token IDs alive.
func (r *PinRequest) hashes(payload []byte) []byte {
	if r.TokenBytes == 0 {
		return payload
	}
	return slices.Clone(payload[:len(payload)-int(r.TokenBytes)])
}

// repeats reports whether a request pins the prompt of an existing object again. A counted pin cannot be extended
// through its generated ID.
func (r *PinRequest) repeats(o *PinObject) bool {
	namesCountedPin := o.Kind == PinCounted && r.ID != ""
	return r.isForPromptOf(o) && !namesCountedPin
}

// objectFor returns the existing object that a request refers to, or nil.
func (t *pinTable) objectFor(r *PinRequest) *PinObject {
	if r.ID == "" {
		return t.unnamedObject(pinOwner{scope: t.sharedScope(r.Scope), prompt: r.Prompt}, r.kind())
	}
	return t.holderOfID(r.Scope.Salt, r.ID)
}

// isStalePin reports whether the proposer hashed with the wrong chunk size, or did not know that the pin was released
// or has moved to another prompt.
func (d *Directory) isStalePin(r *PinRequest) bool {
	t := &d.pinTable
	history := &t.history
	var releasedAt uint64
	switch r.kind() {
	case PinNamed:
		releasedAt, _ = t.lastRelease(r.Scope.Salt, r.ID)
		o := t.objectFor(r)
		hasMovedSince := o != nil && o.Updated > r.Revision && !r.isForPromptOf(o)
		if t.level5 && hasMovedSince {
			return true
		}
	case PinLease:
		_, releasedAt = history.find(leaseKey(&r.Scope, r.Prompt))
	}
	if releasedAt > r.Revision || !history.covers(r.Revision) {
		return true
	}
	if d.chunkSize == 0 {
		return r.TokenBytes == 0 // Without token IDs, the pin could not be rehashed once the size is set.
	}
	return r.ChunkSize != d.chunkSize
}

// pinPrompt creates or extends the pin object of a request that is neither stale nor a duplicate, if the limits allow
// it. The caller holds d.mu, and must add the request's record to the history next.
func (d *Directory) pinPrompt(r *PinRequest, payload []byte) PinResult {
	t := &d.pinTable
	revision := t.history.revision + 1
	old := t.objectFor(r)
	var o PinObject
	switch {
	case old == nil: // The request creates a pin.
		if _, ended := t.lastRelease(r.Scope.Salt, r.ID); r.SingleUse && ended {
			return PinResult{Status: PinReleased}
		}
		o = d.newPinObject(r, payload, revision)
		if t.holderOfID(r.Scope.Salt, o.ID) != nil { // a client has chosen the generated ID for another pin
			return PinResult{Status: PinConflict}
		}
	case r.repeats(old):
		o = *old
		if hashes := r.hashes(payload); d.chunkSize != 0 && !bytes.Equal(hashes, o.Hashes) {
			o = withHashes(o, hashes, r.Width) // the replicas were restarted with another hash algorithm
		}
		o = extended(o, r)
	case t.mayMove(old, r, r.hashes(payload)):
		o = extended(d.movedPin(old, r, payload), r)
	default:
		return PinResult{Status: PinConflict}
	}
	o.Updated = revision
	mayHaveExactTags := o.Kind == PinCounted && !o.Scope.anyWorld()
	exactSoFar := old == nil || old.ExactTags
	o.ExactTags = mayHaveExactTags && exactSoFar && d.storesAnyChunk(&o)
	if !t.fits(&o, old, d.legacyPins.len()) {
		return PinResult{Status: PinFull}
	}
	if o.Until == 0 {
		t.put(o)
		return PinResult{Status: PinOK}
	}

	weights, leased := d.weighLease(&o, old)
	if limit := d.leaseLimit(o.Scope.Salt, r.LeaseShare); leased > limit {
		return PinResult{Status: PinOverShare, LeasedBytes: leased, LimitBytes: limit}
	}
	t.put(o)
	t.setWeights(&o, weights)
	return PinResult{Status: PinOK}
}

// newPinObject builds the pin object for a request that has none yet, without adding it to the table. The caller holds
// d.mu.
func (d *Directory) newPinObject(r *PinRequest, payload []byte, revision uint64) PinObject {
	hashes := r.hashes(payload)
	o := PinObject{
		ID:        r.ID,
		Kind:      r.kind(),
		Scope:     d.pinTable.sharedScope(r.Scope),
		Prompt:    r.Prompt,
		Width:     r.Width,
		Hashes:    hashes,
		Until:     r.Until,
		Renew:     r.Renew,
		Created:   revision,
		CreatedAt: r.At,
	}
	if o.Scope == nil {
		o.Scope = new(r.Scope)
	}
	if o.ID == "" {
		o.ID = fmt.Sprintf("%s-%016x", o.Kind, r.Request)
	}
	if o.Kind == PinCounted {
		o.Counts = slices.Repeat([]int64{1}, o.numChunks())
	}
	if d.chunkSize == 0 {
		o.Source = &PinSource{ChunkSize: r.ChunkSize, Algorithm: r.Algorithm, Tokens: payload[len(hashes):]}
	}
	return o
}

// storesAnyChunk reports whether any chunk of an object is stored with exactly the tags of the object's scope.
func (d *Directory) storesAnyChunk(o *PinObject) bool {
	key := chunks.Key{Model: o.Scope.Model, Salt: o.Scope.Salt, Tags: o.Scope.Tags}
	key.Rank = chunks.KVRank(o.Scope.World, 0)
	for i := range o.numChunks() {
		key.Hash = o.hash(i)
		if d.isStored(key) {
			return true
		}
	}
	return false
}

// withHashes returns an object with other hashes for the same prompt. A counted pin keeps its highest count.
func withHashes(o PinObject, hashes []byte, width int) PinObject {
	o.Hashes = hashes
	o.Width = width
	if o.Kind == PinCounted {
		o.Counts = slices.Repeat([]int64{slices.Max(o.Counts)}, o.numChunks())
	}
	return o
}

// extended returns a pin object after a repeated request for it: a counted pin gains a count, and any other pin keeps
// the longer protection.
func extended(o PinObject, r *PinRequest) PinObject {
	switch {
	case o.Kind == PinCounted:
		o.Counts = slices.Clone(o.Counts)
		for i := range o.Counts {
			o.Counts[i]++
		}
	case o.Until == 0 || r.Until == 0:
		o.Kind = PinNamed
		o.Until = 0
		o.Renew = 0
		o.Weights = nil
	default:
		o.Until = max(o.Until, r.Until)
		o.Renew = max(o.Renew, r.Renew)
	}
	return o
}

// chunkWeigher returns a function that gives the current size of a chunk in all ranks and variants that a scope covers.
// A key that has a legacy lease is already counted, so it adds nothing. If the scope covers several world sizes, a
// chunk counts in those that store it, or else in the smallest.
func (d *Directory) chunkWeigher(scope *PinScope) func(hash []byte) int64 {
	table := d.Chunks()
	variants := table.Variants(scope.Namespace, nil)
	sized := scope.sizedScopes(table)
	return func(hash []byte) (weight int64) {
		charged := sized[:1]
		if len(sized) > 1 {
			if storing := d.scopesStoring(sized, variants, hash); len(storing) > 0 {
				charged = storing
			}
		}
		for i := range charged {
			for key := range charged[i].Keys(hash) {
				if d.legacyPin(key).Until == 0 {
					weight += table.WeightOfVariants(key, variants)
				}
			}
		}
		return weight
	}
}

// weighLease returns the tenant's leased bytes once the lease o has replaced old, which may be nil. Below format level
// 5, it also returns the size of each chunk for setWeights. From then on, it stores the sizes in o.
func (d *Directory) weighLease(o, old *PinObject) (weights []int64, leased int64) {
	t := &d.pinTable
	if t.level5 {
		return nil, d.weighIndexedLease(o, old)
	}
	leased = d.leasedBytes(o.Scope.Salt)
	weights = make([]int64, o.numChunks())
	weigh := d.chunkWeigher(o.Scope)
	for i := range weights {
		weights[i] = weigh(o.hash(i))
		leased += weights[i]
		if chunk, ok := t.chunks.get(chunkRef{scope: o.Scope, hash: string(o.hash(i))}); ok {
			leased -= chunk.LeasedBytes
		}
	}
	return weights, leased
}

// setWeights stores the sizes that weighLease has returned as the leased bytes of the lease's chunks. The lease must be
// in the table.
func (t *pinTable) setWeights(o *PinObject, weights []int64) {
	for i, weight := range weights {
		t.setLeasedBytes(t.chunks.edit(chunkRef{scope: o.Scope, hash: string(o.hash(i))}), weight)
	}
}

// leaseLimit returns how many bytes a tenant's leases may use: the given share of its quota, or math.MaxInt64 if no
// quota applies. The caller holds d.mu.
func (d *Directory) leaseLimit(salt string, share float64) int64 {
	quota := d.effectiveQuotaLocked(salt)
	if limit := share * float64(quota); quota != NoQuota && limit < math.MaxInt64 {
		return int64(limit)
	}
	return math.MaxInt64
}
