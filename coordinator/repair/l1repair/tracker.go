package l1repair

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/evidence"
	"github.com/kvctrl/kvctrl/registry"
)

// observedBatch is the part of an applied batch that a repair needs.
type observedBatch struct {
	// eventType, keys and backend are empty unless the batch is about the server's own L1.
	eventType directory.EventType
	keys      directory.KeySet
	backend   string
	// sent is the send time by the server's clock, or 0 if unknown.
	sent registry.Micros
	// appliedAt is the time by the leader's clock.
	appliedAt time.Time
}

func (b *observedBatch) asEvidence() evidence.Report {
	return evidence.Report{Sent: b.sent, Arrived: b.appliedAt}
}

// tracker infers the keys in one server's L1 from its batches and samples. Tracking begins when the tracker is created,
// and it must see every later batch.
type tracker struct {
	keys    *keyClassifier
	counter *initialKeyCounter
	// backend is the L1 backend of the latest store or delete event.
	backend    string
	conditions cacheConditions
	locks      lockHistory
}

func newTracker() *tracker {
	return &tracker{keys: newKeyClassifier(), counter: newInitialKeyCounter()}
}

// addSample records a sample. earlier holds the remaining batches that were applied before it was requested.
func (t *tracker) addSample(sample statusSample, earlier []observedBatch) {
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
	if idle, settled := t.counter.stream.Settled(); settled {
		t.locks.confirmUntil(idle.Requested)
	}
}

// hasSample reports whether addSample has been called, which addBatches requires.
func (t *tracker) hasSample() bool { return t.counter.latestSample != nil }

// addBatches records the server's next batches. Those about other storage still show how far the stream has advanced.
func (t *tracker) addBatches(batches []observedBatch) {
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

// inferenceKind says how precisely an inference determines the resident keys, and thus which corrections it allows.
type inferenceKind int

const (
	// inferredNothing allows no correction.
	inferredNothing inferenceKind = iota
	// inferredSuperset means that the stored keys and the survivors very likely include all resident keys. Other keys
	// may be removed from the index, but the gap stays open.
	inferredSuperset
	// inferredExactSet means that the stored keys and the survivors are exactly the resident keys.
	inferredExactSet
	// inferredContradiction means that the samples contradict the events, so tracking must start over. LMCache drops
	// events without a gap when its own queue overflows.
	inferredContradiction
)

// inference is what a tracker has inferred about the survivors.
type inference struct {
	kind inferenceKind
	// survivors is set only for inferredSuperset and inferredExactSet.
	survivors map[keyID]*candidate
	// maxSurvivors is the upper bound that the samples put on the number of survivors.
	maxSurvivors int64
	// idleSample is the latest sample if the inference assumes that an idle server has reported all of its events, and
	// otherwise nil.
	idleSample *statusSample
}

// allowsCorrections reports whether keys may be removed from the index.
func (i inference) allowsCorrections() bool {
	return i.kind == inferredSuperset || i.kind == inferredExactSet
}

// inferResidentKeys returns what the batches and samples so far show. It also drops the candidates and the eviction
// evidence that they disprove. isIndexed reports whether the index lists a key in the server's L1.
//
// If the proven bounds do not decide and the server is idle, it assumes that all events have arrived, which makes the
// initial number of keys exact.
func (t *tracker) inferResidentKeys(isIndexed func(chunks.Key) bool) inference {
	t.locks.confirmUntil(t.counter.syncedUntil)
	t.keys.confirmTurnovers(t.locks.confirmed.batch)
	t.keys.pruneCandidates()
	inferred := t.inferFromInitialKeys(t.counter.initialKeys, t.counter.syncedUntil, isIndexed)
	idle, settled := t.counter.stream.Settled()
	if !settled || inferred.kind == inferredExactSet || inferred.kind == inferredContradiction {
		return inferred
	}
	initialKeys := idle.ResidentKeys - t.keys.netStores
	exact := t.counter.initialKeys.intersect(countRange{min: initialKeys, max: initialKeys})
	inferred = t.inferFromInitialKeys(exact, idle.Requested, isIndexed)
	if inferred.kind == inferredContradiction {
		// The server's last report may be lost or late, which its next report will show.
		return inference{kind: inferredNothing}
	}
	inferred.idleSample = t.counter.latestSample
	return inferred
}

// inferFromInitialKeys compares the candidates with the number of survivors, given bounds on the number of keys when
// tracking began. All events up to syncedUntil must have arrived. The table in coordinator/repair/DESIGN.md lists the
// cases.
func (t *tracker) inferFromInitialKeys(initialKeys countRange, syncedUntil time.Time,
	isIndexed func(chunks.Key) bool) inference {
	keys := t.keys
	// L1 now holds the initial keys plus the net stores. Those that are not stored keys are the survivors.
	offset := keys.netStores - int64(len(keys.stored))
	minSurvivors := max(initialKeys.min+offset, 0)
	maxSurvivors := initialKeys.max + offset

	// A candidate that a prefetch has found, and that the prefetch has not loaded, is a survivor.
	verified := map[keyID]*candidate{}
	recent := map[keyID]*candidate{} // those, and the candidates that the latest turnover has not reached
	if keys.partialTurnoverBound > 0 {
		for id, c := range keys.candidates {
			isVerified := !c.foundAt.IsZero() && c.foundAt.Before(syncedUntil)
			if isVerified {
				verified[id] = c
			}
			if isVerified || c.lastUse >= keys.partialTurnoverBound {
				recent[id] = c
			}
		}
	}

	numCandidates := int64(len(keys.candidates))
	countMatchesCandidates := minSurvivors == numCandidates && maxSurvivors == numCandidates
	inferred := inference{maxSurvivors: maxSurvivors}
	switch {
	case maxSurvivors < max(minSurvivors, int64(len(verified))):
		inferred.kind = inferredContradiction
	case maxSurvivors == int64(len(verified)):
		inferred.kind = inferredExactSet
		inferred.survivors = verified
	case keys.hasFullTurnover() && minSurvivors > numCandidates:
		keys.resetEvictionEvidence() // Some survivors have escaped eviction.
	case keys.hasFullTurnover() && countMatchesCandidates && !keys.hasDoubtfulCandidate(isIndexed):
		// Explicit deletes can look like a turnover, so the key count must leave no room for other survivors.
		inferred.kind = inferredExactSet
		inferred.survivors = keys.candidates
	case keys.partialTurnoverBound > 0 && minSurvivors <= int64(len(recent)):
		inferred.kind = inferredSuperset
		inferred.survivors = recent
	}
	return inferred
}

// mayBeResident reports whether a key is stored or a survivor. The repair removes all other keys from the index.
func (t *tracker) mayBeResident(inferred inference, key chunks.Key) bool {
	id := t.keys.id(key)
	_, stored := t.keys.stored[id]
	return stored || inferred.survivors[id] != nil
}
