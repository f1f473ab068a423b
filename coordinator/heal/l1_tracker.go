package heal

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// observedBatch is the leader's copy of a batch of cache events that the state machine has applied, reduced to what an
// L1 repair needs.
type observedBatch struct {
	// eventType is the type of the batch's cache events (store, access or delete), or 0 unless the batch is about the
	// server's own L1.
	eventType directory.EventType
	// keys holds the keys of the batch's cache events. It is empty unless the batch is about the server's own L1.
	keys directory.KeySet
	// backend is the name of the L1 backend (storage medium) that the cache events are about. It is empty unless the
	// batch is about the server's own L1.
	backend string
	// sent is the send time of the batch of cache events by the server's clock, or 0 if unknown.
	sent registry.Micros
	// appliedAt is the time at which the leader applied the batch of cache events, by the leader's clock.
	appliedAt time.Time
}

// l1Tracker infers which keys are in one server's L1 from the server's cache events and status samples (responses to
// GET /status). Tracking begins when the tracker is created, and the tracker must see every later batch. It performs no
// I/O and reads no clock.
type l1Tracker struct {
	// keys classifies the server's L1 keys by their cache events, and infers which old keys have been evicted.
	keys *keyClassifier
	// counter bounds the number of keys that L1 held when the tracker was created.
	counter *initialKeyCounter
	// backend is the name of the L1 backend (storage medium) in the server's latest store or delete event, or "" before
	// the first.
	backend string
	// conditions holds the key counts, the eviction policy and the read locks of the server's L1, according to the
	// latest responses to GET /status.
	conditions cacheConditions
	// locks infers which L1 keys cannot have a read lock any more.
	locks lockHistory
}

// newL1Tracker returns a tracker, which infers the keys in one MP server's L1 from cache events and GET /status
// responses. The tracker has seen neither yet.
func newL1Tracker() *l1Tracker {
	return &l1Tracker{keys: newKeyClassifier(), counter: newInitialKeyCounter()}
}

// addSample passes a status sample (a response to GET /status) to the tracker, which infers the keys in an MP server's
// L1. It updates the known eviction policy and the numbers of resident and locked keys, handles the batches in earlier,
// and then records the sample for the inferences about the key count and read locks. earlier holds the unhandled
// batches of cache events that were applied before the sample was requested. If the server is idle, the method assumes
// that all earlier events have arrived when it rules out read locks.
func (t *l1Tracker) addSample(sample statusSample, earlier []observedBatch) {
	previous := t.counter.latestSample
	if previous == nil {
		previous = &sample
	}
	t.conditions = cacheConditions{
		residentKeys: max(sample.ResidentKeys, previous.ResidentKeys),
		lockedKeys:   max(sample.LockedKeys, previous.LockedKeys),
		policyIsLRU:  sample.LRU,
	}
	t.locks.recordLocks(sample)
	t.addBatches(earlier)
	t.counter.addSample(sample, t.keys.netStores)
	t.locks.addSample(sample, t.keys.currentBatch+1)
	if idle := t.counter.idleSample(); idle != nil {
		t.locks.confirmUntil(idle.requested)
	}
}

// hasSample reports whether the tracker has received a GET /status response with the server's L1 key counts through
// addSample. That is a precondition of addBatches.
func (t *l1Tracker) hasSample() bool { return t.counter.latestSample != nil }

// addBatches passes the MP server's next batches of cache events, in order, to the tracker, which infers the keys in
// the server's L1. Store, access and delete events for L1 update the known keys and the inferred evictions, and stores
// and deletes also set backend. Every batch, including one about L2, updates the bounds on the number of keys that L1
// held when the tracker was created. addSample must have been called before.
func (t *l1Tracker) addBatches(batches []observedBatch) {
	for i := range batches {
		b := &batches[i]
		switch b.eventType {
		case directory.Store:
			t.backend = b.backend
			t.keys.handleStores(b.keys.Families, b.keys.Runs)
		case directory.Delete:
			t.backend = b.backend
			t.locks.confirmUntil(t.counter.syncedUntil)
			t.conditions.unlockedBefore = t.locks.unlockedBefore()
			t.keys.handleDeletes(b.keys.Families, b.keys.Runs, t.conditions)
		case directory.Access:
			t.keys.handleAccesses(b.keys.Families, b.keys.Runs, t.conditions)
		}
		t.counter.addBatch(b, t.keys.netStores)
	}
}

// inferenceKind says how precisely a residencyInference determines the keys in a server's L1, and thus which
// corrections of the index it allows.
type inferenceKind int

const (
	// inferredNothing means that too little is known about the keys in an MP server's L1 to correct the index.
	inferredNothing inferenceKind = iota
	// inferredSuperset means that the keys with a store event and residencyInference.survivors (keys presumed resident
	// without one) very likely include all keys in the server's L1. Other keys may be removed from the index, but the
	// index stays marked as incomplete.
	inferredSuperset
	// inferredExactSet means that the server's L1 holds exactly the keys with a store event and
	// residencyInference.survivors (keys resident without one). Keys may be added to the index and removed from it, and
	// the index may be marked as complete.
	inferredExactSet
	// inferredContradiction means that the server's L1 key counts contradict its cache events, so the repair must start
	// over. LMCache drops events without a gap in the sequence numbers when its own queue overflows.
	inferredContradiction
)

// residencyInference is what an l1Tracker has inferred about the survivors in a server's L1. A survivor is a resident
// key without a store or delete event since the repair last started over. The resident keys are the survivors and the
// keys whose latest store or delete event since then is a store.
type residencyInference struct {
	// kind says whether the keys in the server's L1 are known exactly, as a superset or not at all, or whether the
	// evidence is contradictory.
	kind inferenceKind
	// survivors holds the keys that are in L1 although they had no store or delete event since the repair last started
	// over. The set is exact for inferredExactSet, and very likely a superset for inferredSuperset. It is nil for the
	// other kinds.
	survivors map[keyID]*survivorCandidate
	// maxSurvivors is the upper bound, from the server's key counts, on the number of keys that are in L1 although they
	// had no store or delete event since the repair last started over.
	maxSurvivors int64
	// idleSample is the latest GET /status response if the inference about L1 assumes that an idle server has reported
	// all of its cache events, and otherwise nil.
	idleSample *statusSample
}

// inferResidentKeys returns what the cache events and GET /status responses so far show about the keys in the server's
// L1: the exact set, a superset, a contradiction or nothing. As a side effect, it forgets accessed keys that cannot be
// resident, and may discard inferred evictions that the key counts disprove.
//
// It first uses only the proven bounds on the number of keys that L1 held when the tracker was created. If those give
// neither an exact set nor a contradiction and the server is idle, it assumes that all events have arrived, which makes
// that number exact, and sets idleSample in the result. A contradiction that arises only from this assumption yields
// inferredNothing.
func (t *l1Tracker) inferResidentKeys() residencyInference {
	t.keys.pruneCandidates()
	inference := t.inferFromInitialKeys(t.counter.initialKeys, t.counter.syncedUntil)
	idle := t.counter.idleSample()
	if idle == nil || inference.kind == inferredExactSet || inference.kind == inferredContradiction {
		return inference
	}
	initialKeys := idle.ResidentKeys - t.keys.netStores
	exact := t.counter.initialKeys.intersect(countRange{min: initialKeys, max: initialKeys})
	inference = t.inferFromInitialKeys(exact, idle.requested)
	if inference.kind == inferredContradiction {
		// The server's last report may be lost or late, which its next report will show.
		return residencyInference{kind: inferredNothing}
	}
	inference.idleSample = t.counter.latestSample
	return inference
}

// inferFromInitialKeys infers which keys in the server's L1 are survivors: resident keys without a store or delete
// event since the tracker was created. initialKeys bounds the number of keys that L1 held at that time. All events up
// to syncedUntil must have arrived.
//
// The number of survivors is the initial count plus an offset: the net stores (stores minus deletes) minus the keys
// that are resident because of a store event. The offset thus subtracts the initial keys that have since been deleted.
// The method compares that number with the candidates, which are the keys with only access events. The first of these
// cases applies:
//
// The result is a contradiction if no number of survivors fits the bounds. It is exact if prefetch requests have
// verified as many candidates as there can be survivors. If eviction has removed all unused keys, it is also exact if
// the minimum number of survivors equals the number of candidates. If that minimum is larger, the inferred evictions
// were wrong, so the method discards them and infers nothing. The result is a superset if all unused unlocked keys have
// been evicted, and the recently used or verified candidates reach the minimum. Otherwise nothing is inferred.
func (t *l1Tracker) inferFromInitialKeys(initialKeys countRange, syncedUntil time.Time) residencyInference {
	keys := t.keys
	offset := keys.netStores - int64(len(keys.stored))
	minSurvivors := max(initialKeys.min+offset, 0)
	maxSurvivors := initialKeys.max + offset

	// A candidate that a prefetch has found, and that the prefetch has not loaded, is a survivor.
	verified := map[keyID]*survivorCandidate{}
	recent := map[keyID]*survivorCandidate{}
	if keys.unlockedEvictedBefore > 0 {
		for id, c := range keys.candidates {
			isVerified := !c.foundAt.IsZero() && c.foundAt.Before(syncedUntil)
			if isVerified {
				verified[id] = c
			}
			if isVerified || c.lastUse >= keys.unlockedEvictedBefore {
				recent[id] = c
			}
		}
	}

	inference := residencyInference{maxSurvivors: maxSurvivors}
	switch {
	case maxSurvivors < max(minSurvivors, int64(len(verified))):
		inference.kind = inferredContradiction
	case maxSurvivors == int64(len(verified)):
		inference.kind = inferredExactSet
		inference.survivors = verified
	case keys.hasFullTurnover() && minSurvivors > int64(len(keys.candidates)):
		keys.resetEvictionEvidence() // Some survivors have escaped eviction.
	case keys.hasFullTurnover() && minSurvivors == int64(len(keys.candidates)):
		inference.kind = inferredExactSet
		inference.survivors = keys.candidates
	case keys.unlockedEvictedBefore > 0 && minSurvivors <= int64(len(recent)):
		inference.kind = inferredSuperset
		inference.survivors = recent
	}
	return inference
}

// mayBeResident reports whether a key is known from a store event to be in the server's L1, or is in
// inference.survivors, the keys presumed to have been resident since before the tracker was created. The repair removes
// all other keys from the server's L1 index.
func (t *l1Tracker) mayBeResident(inference residencyInference, key chunks.Key) bool {
	id := t.keys.id(key)
	_, stored := t.keys.stored[id]
	return stored || inference.survivors[id] != nil
}
