package directory

import (
	"crypto/sha256"
	"fmt"
)

// MaxPinHistory is the number of pin records that the state keeps. All replicas must use the same value.
const MaxPinHistory = 50_000

// PinRecord records a recent pin request, release or expiry, so that a duplicate or delayed entry has no effect.
type PinRecord struct {
	Key    [16]byte  // hash that identifies the subject; see requestKey, idKey, leaseKey and expiryKey
	Status PinStatus // outcome
}

// pinHistory is a bounded queue of records. Each record increments the pin revision, which orders all pin changes
// without a clock: an entry carries the revision that its proposer had applied.
type pinHistory struct {
	revision uint64              // revision of the newest record
	records  []PinRecord         // oldest first; only appended to, so a capture can share the array
	latest   map[[16]byte]uint64 // key -> revision of its newest record
}

// add appends a record and returns its revision. At MaxPinHistory, it discards the oldest record.
func (h *pinHistory) add(key [16]byte, status PinStatus) uint64 {
	if h.latest == nil {
		h.latest = map[[16]byte]uint64{}
	}
	if len(h.records) == MaxPinHistory {
		oldest := h.records[0].Key
		if h.latest[oldest] == h.compacted()+1 {
			delete(h.latest, oldest)
		}
		h.records = h.records[1:]
	}
	h.revision++
	h.records = append(h.records, PinRecord{Key: key, Status: status})
	h.latest[key] = h.revision
	return h.revision
}

// compacted returns the revision of the newest record that has been discarded.
func (h *pinHistory) compacted() uint64 { return h.revision - uint64(len(h.records)) }

// find returns the status and the revision of the newest record with a key. Both are 0 if there is none.
func (h *pinHistory) find(key [16]byte) (status PinStatus, revision uint64) {
	revision = h.latest[key]
	if revision == 0 {
		return 0, 0
	}
	return h.records[revision-h.compacted()-1].Status, revision
}

// covers reports whether the history has all records after a revision. If not, an entry that was proposed at that
// revision cannot be told apart from a duplicate. A revision from the future predates the restore of a backup.
func (h *pinHistory) covers(revision uint64) bool {
	return h.compacted() <= revision && revision <= h.revision
}

// requestKey returns the history key under which the outcome of a pin or release request is recorded.
func requestKey(request uint64) [16]byte { return recordKey("request %d", request) }

// idKey returns the history key under which the release of a pin ID is recorded for all tenants.
func idKey(id string) [16]byte { return recordKey("id %s", id) }

// releaseKey returns the history key under which the release of a tenant's pin ID is recorded. If tenant is nil, or
// below format level 5, the record applies to all tenants.
func (t *pinTable) releaseKey(id string, tenant *string) [16]byte {
	if tenant == nil || !t.level5 {
		return idKey(id)
	}
	return recordKey("tenant %x id %s", *tenant, id)
}

// lastRelease returns the revision of the latest release request for a tenant's pin ID, or 0. ended reports whether
// such a request has ended a pin.
func (t *pinTable) lastRelease(salt, id string) (revision uint64, ended bool) {
	forAll, forAllAt := t.history.find(idKey(id))
	forTenant, forTenantAt := t.history.find(t.releaseKey(id, &salt))
	return max(forAllAt, forTenantAt), forAll == PinOK || forTenant == PinOK
}

// leaseKey returns the history key under which the release of a prompt's PinLease object is recorded.
func leaseKey(s *PinScope, prompt PromptDigest) [16]byte { return promptKey("lease", s, prompt) }

// expiryKey returns the history key that records that a prompt's lease has expired, or that its pin has moved to
// another prompt. The status is PinOK until a release of the prompt has been matched to it, and PinNotFound afterwards.
func expiryKey(s *PinScope, prompt PromptDigest) [16]byte { return promptKey("expiry", s, prompt) }

// promptKey returns the history key for one kind of record about a prompt in a scope.
func promptKey(kind string, s *PinScope, prompt PromptDigest) [16]byte {
	return recordKey("%s %x %x %x %d %x", kind, s.Model, s.Salt, string(s.Tags), s.World, prompt[:])
}

// recordKey returns the truncated SHA-256 hash of a formatted string. The keys are replicated state, so the format
// strings of its callers must not change.
func recordKey(format string, args ...any) [16]byte {
	sum := sha256.Sum256(fmt.Appendf(nil, format, args...))
	return [16]byte(sum[:16])
}

// PinRevision returns the revision of the latest pin change that this replica has applied.
func (d *Directory) PinRevision() uint64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.pinTable.history.revision
}
