package directory

import (
	"bytes"
	"slices"
)

// ReleaseMode selects what a ReleaseRequest releases.
type ReleaseMode uint8

const (
	// ReleaseByID releases the object or legacy group with an ID.
	ReleaseByID ReleaseMode = 1
	// ReleaseTarget releases the object that FindReleaseTarget chose for a prompt, or one count of a PinCounted object.
	ReleaseTarget ReleaseMode = 2
	// ReleaseKeys is for a prompt that owns no object. It ends the prompt's legacy lease if there is one. Otherwise it
	// takes one count from each of the prompt's keys, as LMCache does.
	ReleaseKeys ReleaseMode = 3
	// ReleaseForced follows a forced delete. It releases all objects of the prompt, and all counted pins of its keys.
	ReleaseForced ReleaseMode = 4
)

// ReleaseRequest is the log entry that releases pins. It affects only the pins that existed at Revision, so a delayed
// entry cannot end a newer pin.
type ReleaseRequest struct {
	Request  uint64 // number that identifies duplicates of the entry, and retries with the same idempotency key
	Revision uint64 // the proposer's PinRevision, after a linearizable read
	Mode     ReleaseMode

	// ID is used by ReleaseByID and ReleaseTarget.
	ID string
	// Tenant is the salt of the tenant whose ID is meant. If it is nil, only one tenant may be using the ID. It needs
	// Level5.
	Tenant *string
	// Level5 is set if the entry is written at format level 5.
	Level5 bool

	// The following fields are used by ReleaseKeys and ReleaseForced.
	Scope     PinScope
	Prompt    PromptDigest // the prompt whose pins are released
	ChunkSize int64        // the chunk size with which the proposer hashed the prompt; 0 to skip the check
	Width     int          // bytes per hash
	Payload   PinPayload   // the chunk hashes

	// SharedChunks is the number of leading chunks that the prompt shares with legacy leases of other prompts. These
	// chunks keep their legacy leases.
	SharedChunks int64
}

// FindReleaseTarget returns the ID of the object that a release of a prompt applies to, or "" if the prompt owns none.
// The order of preference is the prompt's lease without a client's ID, its counted pin, and its newest named pin.
func (d *Directory) FindReleaseTarget(scope PinScope, prompt PromptDigest) (id string, revision uint64) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	t := &d.pinTable
	if owned := t.ownedBy(pinOwner{scope: t.sharedScope(scope), prompt: prompt}, 1); len(owned) > 0 {
		id = owned[0].ID
	}
	return id, t.history.revision
}

// ownedBy returns the pin objects that a prompt owns: its unnamed lease, its counted pin, and then at most maxNamed of
// its named pins, newest first.
func (t *pinTable) ownedBy(owner pinOwner, maxNamed int) (owned []*PinObject) {
	for _, kind := range []PinKind{PinLease, PinCounted} {
		if o := t.unnamedObject(owner, kind); o != nil {
			owned = append(owned, o)
		}
	}
	ids := t.named[owner]
	for _, id := range slices.Backward(ids[max(len(ids)-maxNamed, 0):]) {
		owned = append(owned, t.object(owner.scope.Salt, id))
	}
	return owned
}

// ApplyRelease applies a release request. It is atomic and idempotent. The status is PinOK, PinNotFound or PinStale,
// or PinConflict if the request names no tenant and several tenants use its ID.
func (d *Directory) ApplyRelease(r *ReleaseRequest) PinStatus {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := &d.pinTable
	if r.Level5 {
		t.upgrade()
	}
	hashes, complete := t.takePayload(r.Payload)
	if status, _ := t.history.find(requestKey(r.Request)); status != 0 {
		return status
	}
	otherSize := r.ChunkSize != 0 && d.chunkSize != 0 && r.ChunkSize != d.chunkSize
	if !complete || otherSize || !t.history.covers(r.Revision) {
		return PinStale
	}

	var status PinStatus
	switch r.Mode {
	case ReleaseByID:
		status = d.releaseByID(r)
	case ReleaseTarget:
		status = d.releaseTarget(r)
	case ReleaseKeys:
		status = d.releaseKeys(r, slices.Collect(slices.Chunk(hashes, r.Width)))
	case ReleaseForced:
		status = d.releaseForced(r, slices.Collect(slices.Chunk(hashes, r.Width)))
	}
	if status != PinStale {
		t.history.add(requestKey(r.Request), status)
	}
	return status
}

// HasPinRequest reports whether a pin or release request with this number has been applied, and is still remembered.
func (d *Directory) HasPinRequest(number uint64) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	status, _ := d.pinTable.history.find(requestKey(number))
	return status != 0
}

// releaseByID applies a ReleaseByID request: it releases the pin object or the legacy group with r.ID. The caller holds
// d.mu.
func (d *Directory) releaseByID(r *ReleaseRequest) PinStatus {
	t := &d.pinTable
	o, ambiguous := t.find(r.ID, r.Tenant)
	switch {
	case ambiguous:
		return PinConflict
	case o != nil && o.Created > r.Revision:
		return PinNotFound
	case o != nil:
		t.release(o, r.Revision)
		return PinOK
	case d.releaseLegacyGroup(r.ID, r.Tenant):
		return PinOK
	}
	// A request that creates this pin may still be in flight. Keep the record of an earlier release otherwise.
	key := t.releaseKey(r.ID, r.Tenant)
	status, _ := t.history.find(key)
	if status != PinOK {
		status = PinNotFound
	}
	t.history.add(key, status)
	return PinNotFound
}

// releaseTarget applies a ReleaseTarget request: it releases the pin object with r.ID, or one count of a counted pin.
// It returns PinStale if the object that the proposer chose no longer exists. The caller holds d.mu.
func (d *Directory) releaseTarget(r *ReleaseRequest) PinStatus {
	t := &d.pinTable
	o, _ := t.find(r.ID, r.Tenant)
	if o == nil || o.Created > r.Revision {
		return PinStale
	}
	hashes := slices.Collect(slices.Chunk(o.Hashes, o.Width))
	switch o.Kind {
	case PinCounted:
		return d.releasePromptCounts(o.Scope, hashes, o, r.Revision)
	case PinLease:
		t.release(o, r.Revision)
		d.endLegacyLease(o.Scope, hashes, r.SharedChunks) // the lease may have been refreshed across the upgrade
	default:
		t.release(o, r.Revision)
	}
	return PinOK
}

// releaseKeys applies a ReleaseKeys request to the prompt with the given chunk hashes: it ends the prompt's legacy
// lease, or else takes one count from each chunk. The caller holds d.mu.
func (d *Directory) releaseKeys(r *ReleaseRequest, hashes [][]byte) PinStatus {
	t := &d.pinTable
	if d.endLegacyLease(&r.Scope, hashes, r.SharedChunks) {
		return PinOK
	}
	// A client that releases its lease just after it has expired or moved does not mean other prompts' counted pins.
	expiry := expiryKey(&r.Scope, r.Prompt)
	if status, _ := t.history.find(expiry); status == PinOK {
		t.history.add(expiry, PinNotFound)
		return PinNotFound
	}
	return d.releasePromptCounts(&r.Scope, hashes, nil, r.Revision)
}

// releaseForced applies a ReleaseForced request to the prompt with the given chunk hashes: it releases the prompt's pin
// objects and its legacy lease, and clears all counts of its chunks. The caller holds d.mu.
func (d *Directory) releaseForced(r *ReleaseRequest, hashes [][]byte) PinStatus {
	t := &d.pinTable
	for _, o := range t.ownedBy(pinOwner{scope: t.sharedScope(r.Scope), prompt: r.Prompt}, t.objects.len()) {
		if o.Kind != PinCounted {
			t.release(o, r.Revision)
		}
	}
	if d.AtLevel14() {
		t.clearCounts(&r.Scope, hashes, r.Revision)
	} else {
		for _, o := range t.countedWithPrefix(&r.Scope, hashes, r.Revision) {
			counts := slices.Clone(o.Counts)
			clear(counts[:commonChunks(o, hashes)])
			t.setCounts(o, counts)
		}
	}
	d.endLegacyLease(&r.Scope, hashes, r.SharedChunks)
	for _, hash := range hashes {
		d.reduceLegacyCounts(&r.Scope, hash, func(int64) int64 { return 0 })
	}
	return PinOK
}

// release removes an object and records its release. If a request has pinned the object again since the proposer's
// revision, the release is ordered before that request, and the object stays.
func (t *pinTable) release(o *PinObject, revision uint64) {
	if o.Kind != PinCounted && o.Updated > revision {
		return
	}
	t.remove(o)
	t.history.add(t.releaseKey(o.ID, &o.Scope.Salt), PinOK)
	if o.Kind == PinLease {
		t.history.add(leaseKey(o.Scope, o.Prompt), PinOK)
	}
}

// decrementCounts is releasePromptCounts below format level 14. It reports whether any chunk had a count. It reaches
// only the legacy pins of the scope itself, and skips the counted pins that are newer than the revision.
func (d *Directory) decrementCounts(scope *PinScope, hashes [][]byte, own *PinObject, revision uint64) (changed bool) {
	t := &d.pinTable
	decremented := make([]bool, len(hashes))
	takeFrom := func(o *PinObject) {
		counts := slices.Clone(o.Counts)
		taken := false
		for i := range commonChunks(o, hashes) {
			if !decremented[i] && counts[i] > 0 {
				counts[i]--
				decremented[i] = true
				taken = true
			}
		}
		if taken {
			t.setCounts(o, counts)
			changed = true
		}
	}
	if own != nil {
		takeFrom(own)
	}
	if !slices.Contains(decremented, false) {
		return changed
	}
	for _, o := range slices.Backward(t.countedWithPrefix(scope, hashes, revision)) {
		takeFrom(o)
	}
	for i, hash := range hashes {
		if !decremented[i] && d.reduceLegacyCounts(scope, hash, lessOne) {
			changed = true
		}
	}
	return changed
}

// countedWithPrefix returns the counted pins that existed at a revision and begin with a prompt's first chunk, oldest
// first. A chunk's hash covers all chunks before it, so no other counted pin shares a chunk with the prompt.
//
// Cost: linear in the number of objects, if any chunk of the prompt has a pin without a TTL.
func (t *pinTable) countedWithPrefix(scope *PinScope, hashes [][]byte, revision uint64) (found []*PinObject) {
	shared := t.sharedScope(*scope)
	hasPins := func(hash []byte) bool {
		chunk, ok := t.chunks.get(chunkRef{scope: shared, hash: string(hash)})
		return ok && chunk.pins > 0
	}
	if !slices.ContainsFunc(hashes, hasPins) {
		return nil
	}
	for o := range t.objects.each() {
		if o.Kind == PinCounted && o.Scope == shared && o.Created <= revision && bytes.Equal(o.hash(0), hashes[0]) {
			found = append(found, o)
		}
	}
	return found
}

// commonChunks returns the length of the common prefix of an object and a prompt, in chunks.
func commonChunks(o *PinObject, hashes [][]byte) int {
	n := 0
	for n < min(o.numChunks(), len(hashes)) && bytes.Equal(o.hash(n), hashes[n]) {
		n++
	}
	return n
}

// setCounts replaces the counts of a counted pin, and removes the pin if all of them are zero.
func (t *pinTable) setCounts(o *PinObject, counts []int64) {
	if slices.Max(counts) == 0 {
		t.remove(o)
		return
	}
	changed := *o
	changed.Counts = counts
	t.put(changed)
}
