package l1repair

import (
	"bytes"
	"cmp"
	"hash/maphash"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file finds the survivors: the keys that have been in L1 since before tracking began, so that no store event
// names them. It relies on turnovers. L1 has turned over once LRU eviction has removed every key that was last used
// before some batch, which is called the turnover's bound. A key that is still resident must then have been accessed
// since, so an event has named it. Eviction skips locked keys, so a turnover is partial if such keys may remain, and
// full otherwise.

// batchNumber is a logical clock that orders the uses of keys. It counts the L1 batches since tracking began, from 1.
type batchNumber int64

// keyID is a 64-bit hash of a key, which saves memory. It is valid only within one keyClassifier.
type keyID uint64

// candidate is a key that may be a survivor. An access does not prove that, because LMCache also reports accesses to
// keys that L1 lacks.
type candidate struct {
	key     chunks.Key
	lastUse batchNumber
	// probed is true once the prompt that ends in this key must not be probed again.
	probed bool
	// foundAt is when the leader learned that a probe had found the key, or zero.
	foundAt time.Time
}

// useCount is the number of stored keys that were last used in one batch.
type useCount struct {
	batch batchNumber
	keys  int64
}

// eviction is the delete of a key that was among the least recently used.
type eviction struct {
	lastUse batchNumber
	// unlockedBefore is cacheConditions.unlockedBefore at the time of the delete.
	unlockedBefore batchNumber
}

// pendingTurnover is a turnover that may have skipped keys that a prefetch had locked before reporting its access. It
// becomes full once those locks have ended.
type pendingTurnover struct {
	bound      batchNumber
	observedAt batchNumber // the batch of deletes that showed the turnover
}

// minEvictionEvidence is the least number of evictions that shows a turnover. It matters only for very small caches.
const minEvictionEvidence = 4

// maxPendingTurnovers limits the turnovers that wait for locks to end. Further ones are ignored meanwhile.
const maxPendingTurnovers = 1024

// keyClassifier sorts keys into stored keys, deleted keys and candidates, and detects turnovers from the order of the
// deletes.
type keyClassifier struct {
	seed         maphash.Seed
	currentBatch batchNumber

	// stored maps each stored key to its last use.
	stored map[keyID]batchNumber
	// storedByUse is the histogram of those last uses, in ascending order. Some buckets may be empty.
	storedByUse []useCount
	// deleted keeps a later access from making a deleted key a candidate. It is not needed after a full turnover.
	deleted    map[keyID]struct{}
	candidates map[keyID]*candidate
	// netStores is the number of store events minus that of delete events, without recognizable duplicates.
	netStores int64

	// candidatesCompleteAfter is the batch of the latest resetEvictionEvidence. Only the deletes of keys that were used
	// later count as evictions.
	candidatesCompleteAfter batchNumber
	// evictions holds the most recent evictions, oldest first.
	evictions []eviction
	// Every key that was last used before partialTurnoverBound has been evicted, unless it was locked. The bound is 0
	// until the first partial turnover.
	partialTurnoverBound batchNumber
	// Every key that was last used before fullTurnoverBound has been evicted, without exception. The bound is 0 until
	// the first full turnover.
	fullTurnoverBound batchNumber
	// pendingTurnovers holds, oldest first, the turnovers that become full once the locks of their time have ended.
	pendingTurnovers []pendingTurnover

	// sparseModels holds the models with several object groups. LMCache reports accesses to every group of a chunk, but
	// does not store a group for which the engine has no data, as with most chunks of recurrent layers.
	sparseModels map[string]bool
}

// cacheConditions describes L1 at about the time when a batch was sent.
type cacheConditions struct {
	// residentKeys and lockedKeys are each the larger count of the two latest samples.
	residentKeys, lockedKeys int64
	policyIsLRU              bool
	// unlockedBefore is a batch number such that the keys that were last used before it have no read lock.
	unlockedBefore batchNumber
}

func newKeyClassifier() *keyClassifier {
	return &keyClassifier{
		seed:         maphash.MakeSeed(),
		sparseModels: map[string]bool{},
		stored:       map[keyID]batchNumber{},
		deleted:      map[keyID]struct{}{},
		candidates:   map[keyID]*candidate{},
	}
}

func (k *keyClassifier) id(key chunks.Key) keyID {
	return keyID(maphash.Comparable(k.seed, key.Name()))
}

// size returns the number of remembered keys, as a measure of memory.
func (k *keyClassifier) size() int64 {
	return int64(len(k.stored) + len(k.deleted) + len(k.candidates))
}

// hasFullTurnover reports whether every survivor is known to be a candidate.
func (k *keyClassifier) hasFullTurnover() bool { return k.fullTurnoverBound > 0 }

// hasDoubtfulCandidate reports whether a candidate may be an object group that LMCache never stores. Such keys are so
// common that their number can equal that of some unknown survivors by chance.
func (k *keyClassifier) hasDoubtfulCandidate(isIndexed func(chunks.Key) bool) bool {
	for _, c := range k.candidates {
		if k.sparseModels[c.key.Model] && !isIndexed(c.key) {
			return true
		}
	}
	return false
}

// handleStores records a batch of store events.
func (k *keyClassifier) handleStores(families []chunks.Family, runs []chunks.Run) {
	k.currentBatch++
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		if _, resident := k.stored[id]; !resident {
			k.netStores++
		}
		delete(k.deleted, id)
		delete(k.candidates, id) // LMCache reports a store only for a key that was absent.
		k.recordStoredKeyUse(id)
	}
}

// handleAccesses records a batch of access events. An unknown key becomes a candidate, unless a full turnover rules out
// that it is resident. Too many candidates reset the evidence.
func (k *keyClassifier) handleAccesses(families []chunks.Family, runs []chunks.Run, conditions cacheConditions) {
	k.currentBatch++
	for i := range families {
		if families[i].Group != 0 {
			k.sparseModels[families[i].Model] = true
		}
	}
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		_, resident := k.stored[id]
		_, absent := k.deleted[id]
		c := k.candidates[id]
		switch {
		case resident:
			k.recordStoredKeyUse(id)
		case c != nil && c.lastUse < k.fullTurnoverBound:
			// Had the key been resident, the turnover would have evicted it.
			delete(k.candidates, id)
		case c != nil:
			c.lastUse = k.currentBatch
		case !absent && !k.hasFullTurnover():
			key.Hash = bytes.Clone(key.Hash)
			k.candidates[id] = &candidate{key: key, lastUse: k.currentBatch}
		}
	}
	if int64(len(k.candidates)) > maxUnstoredKeys(conditions) {
		k.candidates = map[keyID]*candidate{}
		k.resetEvictionEvidence()
	}
}

// maxUnstoredKeys limits the candidates, and separately the deleted keys. The capacity of L1 bounds neither.
func maxUnstoredKeys(conditions cacheConditions) int64 { return 4*conditions.residentKeys + 1<<16 }

// handleDeletes records a batch of delete events.
func (k *keyClassifier) handleDeletes(families []chunks.Family, runs []chunks.Run, conditions cacheConditions) {
	k.currentBatch++
	var lastUses []batchNumber
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		if _, absent := k.deleted[id]; absent {
			continue
		}
		k.netStores--
		if !k.hasFullTurnover() {
			k.deleted[id] = struct{}{}
		}
		if lastUse, resident := k.stored[id]; resident {
			delete(k.stored, id)
			k.decrementUseCount(lastUse)
			lastUses = append(lastUses, lastUse)
		} else if c := k.candidates[id]; c != nil {
			delete(k.candidates, id)
			lastUses = append(lastUses, c.lastUse)
		} else {
			// An unused survivor has outlasted the earlier deletes, so those were no evictions.
			k.evictions = k.evictions[:0]
		}
	}
	if int64(len(k.deleted)) > maxUnstoredKeys(conditions) {
		clear(k.deleted) // This can only add candidates.
	}
	k.inferEvictions(lastUses, conditions)
}

// inferEvictions decides which deletes were evictions, and advances the turnover bounds. lastUses holds the last use of
// each deleted key, and may be reordered.
//
// Events do not say why a key was deleted, and an explicit delete proves nothing about older keys. So a delete counts
// only if it removes the least recently used stored keys of a cache that is mostly tracked, and a turnover needs such
// deletes for an eighth of the cache.
func (k *keyClassifier) inferEvictions(lastUses []batchNumber, conditions cacheConditions) {
	needed := max(conditions.residentKeys/8, minEvictionEvidence)
	newerStored := int64(len(k.stored)) - conditions.lockedKeys
	wellFilled := newerStored >= needed && newerStored+int64(len(k.candidates)) >= conditions.residentKeys/2
	if !conditions.policyIsLRU || !wellFilled {
		return
	}

	oldestRemaining := k.oldestUse(conditions.lockedKeys)
	slices.Sort(lastUses)
	for _, lastUse := range lastUses {
		if lastUse > k.candidatesCompleteAfter && lastUse <= oldestRemaining {
			k.evictions = append(k.evictions, eviction{lastUse: lastUse, unlockedBefore: conditions.unlockedBefore})
		}
	}
	surplus := int64(len(k.evictions)) - needed
	deletedOldest := len(lastUses) > 0 && lastUses[0] <= oldestRemaining
	if surplus < 0 || !deletedOldest {
		return
	}
	k.evictions = slices.Delete(k.evictions, 0, int(surplus))

	// Any one of these deletes may be the only true eviction, so take the lowest bound. The bound of a full
	// turnover must also exclude the keys that may have been locked.
	partialBound := k.currentBatch
	fullBound := k.currentBatch
	for _, e := range k.evictions {
		partialBound = min(partialBound, e.lastUse)
		fullBound = min(fullBound, e.lastUse, e.unlockedBefore)
	}
	k.partialTurnoverBound = max(k.partialTurnoverBound, partialBound)
	if fullBound > k.candidatesCompleteAfter && len(k.pendingTurnovers) < maxPendingTurnovers {
		k.pendingTurnovers = append(k.pendingTurnovers, pendingTurnover{bound: fullBound, observedAt: k.currentBatch})
	}
}

// confirmTurnovers completes the turnovers before a batch. All locks from before that batch must have ended, and their
// accesses must have been handled, so that every key that they saved from eviction is a candidate.
func (k *keyClassifier) confirmTurnovers(unlockedBefore batchNumber) {
	for len(k.pendingTurnovers) > 0 && k.pendingTurnovers[0].observedAt < unlockedBefore {
		k.fullTurnoverBound = max(k.fullTurnoverBound, k.pendingTurnovers[0].bound)
		k.pendingTurnovers = k.pendingTurnovers[1:]
	}
	if k.hasFullTurnover() && len(k.deleted) > 0 {
		k.deleted = map[keyID]struct{}{}
	}
}

// resetEvictionEvidence forgets all turnovers, so that accesses create candidates again.
func (k *keyClassifier) resetEvictionEvidence() {
	k.candidatesCompleteAfter = k.currentBatch
	k.evictions = nil
	k.pendingTurnovers = nil
	k.partialTurnoverBound = 0
	k.fullTurnoverBound = 0
}

// pruneCandidates drops the candidates that a full turnover would have evicted with a delete event, had they been
// resident.
func (k *keyClassifier) pruneCandidates() {
	if k.hasFullTurnover() {
		maps.DeleteFunc(k.candidates, func(_ keyID, c *candidate) bool {
			return c.lastUse < k.fullTurnoverBound
		})
	}
}

// recordStoredKeyUse records that a key is resident and was used in the current batch.
func (k *keyClassifier) recordStoredKeyUse(id keyID) {
	if lastUse, resident := k.stored[id]; resident {
		k.decrementUseCount(lastUse)
	}
	k.stored[id] = k.currentBatch
	if n := len(k.storedByUse); n == 0 || k.storedByUse[n-1].batch != k.currentBatch {
		if n > 2*len(k.stored) {
			k.storedByUse = slices.DeleteFunc(k.storedByUse, func(u useCount) bool { return u.keys == 0 })
		}
		k.storedByUse = append(k.storedByUse, useCount{batch: k.currentBatch})
	}
	k.storedByUse[len(k.storedByUse)-1].keys++
}

// decrementUseCount removes one key from the histogram.
func (k *keyClassifier) decrementUseCount(lastUse batchNumber) {
	i, _ := slices.BinarySearchFunc(k.storedByUse, lastUse, func(u useCount, t batchNumber) int {
		return cmp.Compare(u.batch, t)
	})
	k.storedByUse[i].keys--
	for len(k.storedByUse) > 0 && k.storedByUse[0].keys == 0 {
		k.storedByUse = k.storedByUse[1:]
	}
}

// oldestUse returns the last use of the least recently used stored key after the first skip, or the current batch if
// there is none.
func (k *keyClassifier) oldestUse(skip int64) batchNumber {
	for _, use := range k.storedByUse {
		skip -= use.keys
		if skip < 0 {
			return use.batch
		}
	}
	return k.currentBatch
}
