package heal

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// observedBatch is the leader's copy of an applied batch.
type observedBatch struct {
	// eventType is 0, and keys is empty, unless the batch is about the server's own L1.
	eventType directory.EventType
	keys      directory.KeySet
	backend   string
	sent      registry.Micros // by the server's clock
	appliedAt time.Time       // by the leader's clock
}

// l1Tracker combines one server's cache events and status samples into a conclusion about the server's L1. It must see
// every batch since its creation. It performs no I/O and reads no clock.
type l1Tracker struct {
	keys    *l1Keys
	counter *l1Counter
	// backend is the server's L1 backend, or "" before the first store or delete.
	backend    string
	conditions l1Conditions
	locks      lockHistory
}

func newL1Tracker() *l1Tracker { return &l1Tracker{keys: newL1Keys(), counter: newL1Counter()} }

// addSample handles a status sample, together with the batches that were applied before the sample was requested.
func (t *l1Tracker) addSample(sample statusSample, earlier []observedBatch) {
	previous := t.counter.latest
	if previous == nil {
		previous = &sample
	}
	t.conditions = l1Conditions{
		residentKeys: max(sample.ResidentKeys, previous.ResidentKeys),
		lockedKeys:   max(sample.LockedKeys, previous.LockedKeys),
		lru:          sample.LRU,
	}
	t.locks.recordLocks(sample)
	t.addBatches(earlier)
	t.counter.addSample(sample, t.keys.netStores)
	t.locks.addSample(sample, t.keys.current+1)
	if idle := t.counter.idleSample(); idle != nil {
		t.locks.sync(idle.requested)
	}
}

// hasSample reports whether addSample has been called, which is a precondition of addBatches.
func (t *l1Tracker) hasSample() bool { return t.counter.latest != nil }

// addBatches handles the next batches of the stream.
func (t *l1Tracker) addBatches(batches []observedBatch) {
	for i := range batches {
		b := &batches[i]
		switch b.eventType {
		case directory.Store:
			t.backend = b.backend
			t.keys.store(b.keys.Families, b.keys.Runs)
		case directory.Delete:
			t.backend = b.backend
			t.locks.sync(t.counter.syncedUntil)
			t.conditions.unlockedBefore = t.locks.unlockedBefore()
			t.keys.remove(b.keys.Families, b.keys.Runs, t.conditions)
		case directory.Access:
			t.keys.access(b.keys.Families, b.keys.Runs, t.conditions)
		}
		t.counter.addBatch(b, t.keys.netStores)
	}
}

// l1Finding says how much is known about a server's L1.
type l1Finding int

const (
	// findingNone means that the evidence allows no correction yet.
	findingNone l1Finding = iota
	// findingSuperset means that the stored keys and l1Conclusion.survivors very likely include all
	// resident keys. Other keys may be removed from the index, but the gap remains.
	findingSuperset
	// findingExact means that the stored keys and l1Conclusion.survivors are the resident keys.
	findingExact
	// findingInconsistent means that the key counts contradict the events. LMCache drops events without a sequence gap
	// when its own queue overflows.
	findingInconsistent
)

// l1Conclusion is the result of l1Tracker.conclude.
type l1Conclusion struct {
	finding   l1Finding
	survivors map[keyID]*candidate
	// maxSurvivors is the upper bound on the number of survivors.
	maxSurvivors int64
	// idleSample is the latest status sample if the conclusion assumes that an idle server has reported all of its
	// events, and otherwise nil.
	idleSample *statusSample
}

// conclude evaluates the evidence.
func (t *l1Tracker) conclude() l1Conclusion {
	t.keys.pruneCandidates()
	conclusion := t.concludeFrom(t.counter.initialKeys, t.counter.syncedUntil)
	idle := t.counter.idleSample()
	if idle == nil || conclusion.finding == findingExact || conclusion.finding == findingInconsistent {
		return conclusion
	}
	initialKeys := idle.ResidentKeys - t.keys.netStores
	exact := t.counter.initialKeys.intersect(countRange{min: initialKeys, max: initialKeys})
	conclusion = t.concludeFrom(exact, idle.requested)
	if conclusion.finding == findingInconsistent {
		// The server's last report may be lost or late, which its next report will show.
		return l1Conclusion{finding: findingNone}
	}
	conclusion.idleSample = t.counter.latest
	return conclusion
}

// concludeFrom evaluates the evidence for a range of initial keys. All events up to syncedUntil have arrived.
func (t *l1Tracker) concludeFrom(initialKeys countRange, syncedUntil time.Time) l1Conclusion {
	keys := t.keys
	offset := keys.netStores - int64(len(keys.stored))
	minSurvivors := max(initialKeys.min+offset, 0)
	maxSurvivors := initialKeys.max + offset

	// A candidate that a prefetch has found, and that the prefetch has not loaded, is a survivor.
	verified := map[keyID]*candidate{}
	recent := map[keyID]*candidate{}
	if keys.evictedBefore > 0 {
		for id, c := range keys.candidates {
			isVerified := !c.foundAt.IsZero() && c.foundAt.Before(syncedUntil)
			if isVerified {
				verified[id] = c
			}
			if isVerified || c.lastUse >= keys.evictedBefore {
				recent[id] = c
			}
		}
	}

	conclusion := l1Conclusion{maxSurvivors: maxSurvivors}
	switch {
	case maxSurvivors < max(minSurvivors, int64(len(verified))):
		conclusion.finding = findingInconsistent
	case maxSurvivors == int64(len(verified)):
		conclusion.finding = findingExact
		conclusion.survivors = verified
	case keys.turnedOver() && minSurvivors > int64(len(keys.candidates)):
		keys.restartTurnover() // Some survivors have escaped eviction.
	case keys.turnedOver() && minSurvivors == int64(len(keys.candidates)):
		conclusion.finding = findingExact
		conclusion.survivors = keys.candidates
	case keys.evictedBefore > 0 && minSurvivors <= int64(len(recent)):
		conclusion.finding = findingSuperset
		conclusion.survivors = recent
	}
	return conclusion
}

// keeps reports whether a key stays in the index under a conclusion.
func (t *l1Tracker) keeps(conclusion l1Conclusion, key chunks.Key) bool {
	id := t.keys.id(key)
	_, stored := t.keys.stored[id]
	return stored || conclusion.survivors[id] != nil
}
