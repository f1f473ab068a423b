package heal

import (
	"bytes"
	"cmp"
	"hash/maphash"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file classifies a server's L1 keys by the events that have arrived since tracking began, which
// was after the server's latest gap. A store or delete event settles whether a key is resident. Every
// other resident key has been resident all along, and is called a survivor. The repair must find out
// which keys the survivors are.

// batchNumber is a logical clock that orders the uses of keys. It counts one MP server's batches of L1 cache events
// since the L1 repair last started over, starting at 1.
type batchNumber int64

// keyID is a 64-bit hash of a key in an MP server's L1, which takes less memory than the key. It is valid only within
// one keyClassifier.
type keyID uint64

// survivorCandidate is a key of an MP server's L1 that has had access events, but no store or delete event, since the
// L1 repair last started over. The key may have been resident all along (a survivor). An access does not prove that,
// because LMCache also reports accesses to keys that L1 lacks.
type survivorCandidate struct {
	// key is the full key, which is needed to add it to the index of the server's L1.
	key chunks.Key
	// lastUse is the number of the batch of L1 cache events that contained the key's latest access event.
	lastUse batchNumber
	// probed is true once the L1 repair has tried to verify, with a prefetch request, that the prompt that ends in this
	// key is resident, and must not try again. It is also true if that prompt cannot be reconstructed.
	probed bool
	// foundAt is the time at which the leader learned that a prefetch request had found the key in the server's L1, or
	// zero.
	foundAt time.Time
}

// useCount is one bucket of the histogram keyClassifier.storedByUse. The histogram counts the keys known to be in an MP
// server's L1 by the batch of cache events in which they were last used.
type useCount struct {
	// batch is the number of the batch of L1 cache events that this histogram bucket stands for.
	batch batchNumber
	// keys is the number of keys, known from store events to be in L1, whose latest store or access event was in batch.
	keys int64
}

// eviction records the deletion from an MP server's L1 of a key that was among the least recently used keys, and so was
// presumably evicted.
type eviction struct {
	// lastUse is the number of the batch of L1 cache events in which the deleted key was last stored or accessed.
	lastUse batchNumber
	// unlockedBefore is a batch number such that, at the time of the delete, the L1 keys last used before that batch of
	// cache events had no read lock. An eviction skips locked keys, so it proves nothing about keys that were last used
	// in that batch or later.
	unlockedBefore batchNumber
}

// minEvictionEvidence is the minimum number of L1 delete events in LRU order from which inferEvictions infers that all
// older keys have been evicted too. It matters only for caches with very few keys.
const minEvictionEvidence = 4

// keyClassifier sorts one server's L1 keys by their cache events since the L1 repair last started over: stored keys
// (known to be resident), deleted keys (known to be absent) and candidates (only accessed, so possibly resident). From
// the order of the deletes, it also infers which keys without recent use must have been evicted. It performs no I/O and
// reads no clock.
type keyClassifier struct {
	// seed is the seed of the 64-bit hash (keyID) under which the classifier remembers L1 keys.
	seed maphash.Seed
	// currentBatch is the number of the batch of L1 cache events that is being handled or was handled last.
	currentBatch batchNumber

	// stored maps each key that is known from a store event to be in the server's L1 to the number of the batch of its
	// latest store or access event.
	stored map[keyID]batchNumber
	// storedByUse is a histogram of the keys that are known from store events to be in L1, by the batch of cache events
	// in which they were last used. The buckets are in ascending order of batches, and some may be empty.
	storedByUse []useCount
	// deleted holds the L1 keys whose latest store or delete event is a delete, so that a later access event does not
	// suggest that they are resident. It is emptied when it exceeds maxUnstoredKeys. It stays empty while
	// hasFullTurnover is true, because access events to unknown keys are ignored then.
	deleted map[keyID]struct{}
	// candidates holds the keys that have had access events, but no store or delete event, since the L1 repair last
	// started over. Such a key may have been in L1 all along.
	candidates map[keyID]*survivorCandidate
	// netStores is the change in the number of keys in the server's L1 since the repair last started over: the number
	// of store events minus the number of delete events, ignoring recognizable duplicates.
	netStores int64

	// candidatesCompleteAfter is the number of the batch of cache events after which every accessed, unknown key has
	// been considered as a candidate (a key that may be in L1 without a store event). Only deletes of keys that were
	// used after this batch count as evictions. It is 0 until resetEvictionEvidence is called.
	candidatesCompleteAfter batchNumber
	// evictions holds the most recent L1 delete events that followed LRU order, oldest first. They are the evidence
	// that less recently used keys are gone too.
	evictions []eviction
	// unlockedEvictedBefore is a batch number such that every L1 key last used before that batch of cache events has
	// been evicted, unless the key had a read lock. It is 0 until the delete events show such a bound.
	unlockedEvictedBefore batchNumber
	// allEvictedBefore is a batch number such that every L1 key last used before that batch of cache events has been
	// evicted, with no exception for read locks. It is 0 until the delete events show such a bound.
	allEvictedBefore batchNumber
}

// cacheConditions describes a server's L1 at about the time when a batch of cache events was sent, according to the
// server's responses to GET /status. It determines whether the deletes in the batch count as LRU evictions.
type cacheConditions struct {
	// residentKeys and lockedKeys are the numbers of keys in L1 and of keys with a read lock. Each is the larger value
	// of the two latest responses to GET /status.
	residentKeys, lockedKeys int64
	// policyIsLRU is true if the server evicts the least recently used keys from L1 first.
	policyIsLRU bool
	// unlockedBefore is a batch number. L1 keys that were last used before that batch of cache events have no read
	// lock.
	unlockedBefore batchNumber
}

// newKeyClassifier returns a keyClassifier that has seen no events. A keyClassifier sorts one MP server's L1 keys by
// their cache events into resident, deleted and only accessed keys.
func newKeyClassifier() *keyClassifier {
	return &keyClassifier{
		seed:       maphash.MakeSeed(),
		stored:     map[keyID]batchNumber{},
		deleted:    map[keyID]struct{}{},
		candidates: map[keyID]*survivorCandidate{},
	}
}

// id returns the 64-bit hash under which the classifier's maps hold an L1 key. The hash is valid only within this
// classifier.
func (k *keyClassifier) id(key chunks.Key) keyID {
	return keyID(maphash.Comparable(k.seed, key.Name()))
}

// size returns the number of L1 keys that the classifier remembers, as a measure of its memory: those known to be
// resident, those known to be deleted, and those that were only accessed.
func (k *keyClassifier) size() int64 {
	return int64(len(k.stored) + len(k.deleted) + len(k.candidates))
}

// hasFullTurnover reports whether the delete events show that LRU eviction has removed from the server's L1 every key
// that was not used since the classifier was created, including keys that had a read lock (a full turnover). Every
// resident key is then known to the classifier from a store event or an access event.
func (k *keyClassifier) hasFullTurnover() bool { return k.allEvictedBefore > 0 }

// handleStores advances currentBatch, and records each key of a batch of L1 store events as resident and just used. It
// increments netStores (stores minus deletes) for each key that was not yet known to be resident, and removes the keys
// from the deleted keys and from the candidates (keys with only access events).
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

// handleAccesses advances currentBatch, and updates the last use of each known key in a batch of L1 access events,
// except for deleted keys. An unknown key becomes a candidate, that is, a key that may have been resident since before
// the repair last started over, unless the delete events show that LRU eviction has removed all such keys. A candidate
// whose previous use was before batch allEvictedBefore (the bound below which all keys have been evicted) cannot be
// resident either, and is dropped.
//
// If the candidates then exceed maxUnstoredKeys, the method discards them all, along with everything that was inferred
// about evictions.
func (k *keyClassifier) handleAccesses(families []chunks.Family, runs []chunks.Run, conditions cacheConditions) {
	k.currentBatch++
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		_, resident := k.stored[id]
		_, absent := k.deleted[id]
		c := k.candidates[id]
		switch {
		case resident:
			k.recordStoredKeyUse(id)
		case c != nil && c.lastUse < k.allEvictedBefore:
			delete(k.candidates, id)
		case c != nil:
			c.lastUse = k.currentBatch
		case !absent && !k.hasFullTurnover():
			key.Hash = bytes.Clone(key.Hash)
			k.candidates[id] = &survivorCandidate{key: key, lastUse: k.currentBatch}
		}
	}
	if int64(len(k.candidates)) > maxUnstoredKeys(conditions) {
		k.candidates = map[keyID]*survivorCandidate{}
		k.resetEvictionEvidence()
	}
}

// maxUnstoredKeys returns how many L1 keys with only access events a keyClassifier may remember: four times the number
// of resident keys, plus 65,536. The same limit applies separately to deleted keys. Unlike the keys with a store event,
// these sets are not bounded by the capacity of L1.
func maxUnstoredKeys(conditions cacheConditions) int64 { return 4*conditions.residentKeys + 1<<16 }

// handleDeletes advances currentBatch, and records the keys of a batch of L1 delete events as absent. It skips keys
// that are already remembered as deleted. For each other key, it decrements netStores (stores minus deletes) and
// removes the key from the keys known to be resident and the candidates (keys with only access events). It remembers
// the key as deleted unless eviction has already removed all keys that predate the classifier (hasFullTurnover), but
// forgets all deleted keys if they exceed maxUnstoredKeys.
//
// The delete of a key for which the classifier knows no store or access shows that the earlier deletes did not follow
// LRU order, and clears the recorded evictions. Finally the method calls inferEvictions with the last uses of the
// removed keys, to infer which older keys have been evicted.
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

// inferEvictions decides whether the keys that were just deleted from a server's L1 were LRU evictions, which would
// show that all less recently used keys are gone too. lastUses holds the batch number of each deleted key's last store
// or access, and may be sorted in place. Events do not say why a key was deleted, and an explicit delete proves nothing
// about older keys.
//
// Let n be an eighth of the resident keys, but at least minEvictionEvidence. The method does nothing unless the
// server's policy is LRU, at least n unlocked keys are known from store events, and those keys and the candidates (keys
// with only access events) amount to half of the resident keys. A delete is then recorded as an eviction if the key was
// last used after candidatesCompleteAfter (the batch of the latest reset of this evidence), and no later than every
// remaining key with a store event, allowing for locked keys.
//
// With n recorded evictions, and if a key of this call was in LRU order, the method advances unlockedEvictedBefore:
// keys last used before that batch are gone unless they had a read lock. If locks can be ruled out, it also advances
// allEvictedBefore, the same bound without that exception, and empties the set of deleted keys.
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
	if surplus < 0 || len(lastUses) == 0 || lastUses[0] > oldestRemaining {
		return
	}
	k.evictions = slices.Delete(k.evictions, 0, int(surplus))

	// Any one of these deletes may be the only true eviction, so infer only what each of them proves.
	unlockedBound := k.currentBatch
	allBound := k.currentBatch
	for _, e := range k.evictions {
		unlockedBound = min(unlockedBound, e.lastUse)
		allBound = min(allBound, e.lastUse, e.unlockedBefore)
	}
	k.unlockedEvictedBefore = max(k.unlockedEvictedBefore, unlockedBound)
	if allBound > k.candidatesCompleteAfter {
		k.allEvictedBefore = max(k.allEvictedBefore, allBound)
	}
	if k.hasFullTurnover() && len(k.deleted) > 0 {
		k.deleted = map[keyID]struct{}{}
	}
}

// resetEvictionEvidence makes the classifier forget which L1 keys it has inferred to be evicted. It discards the
// recorded deletes that followed LRU order, and zeroes unlockedEvictedBefore and allEvictedBefore, the batch numbers
// before which unused keys were presumed evicted. It leaves the sets of keys unchanged.
//
// Afterwards, an access to an unknown key again records that key as possibly resident. Only the deletes of keys that
// are used after the current batch count toward new bounds.
func (k *keyClassifier) resetEvictionEvidence() {
	k.candidatesCompleteAfter = k.currentBatch
	k.evictions = nil
	k.unlockedEvictedBefore = 0
	k.allEvictedBefore = 0
}

// pruneCandidates removes the candidates (keys with only access events, which may or may not be in the server's L1)
// that were last used before batch allEvictedBefore, the bound below which all keys have been evicted. If they had been
// resident, they would have been evicted with a delete event. It does nothing while allEvictedBefore is 0.
func (k *keyClassifier) pruneCandidates() {
	if k.hasFullTurnover() {
		maps.DeleteFunc(k.candidates, func(_ keyID, c *survivorCandidate) bool {
			return c.lastUse < k.allEvictedBefore
		})
	}
}

// recordStoredKeyUse records that a key is in the server's L1 and was last used in the current batch of cache events.
// It adds the key to stored if necessary, and updates storedByUse, the histogram of those keys by their last use.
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

// decrementUseCount subtracts one key from the bucket of storedByUse for batch lastUse, which must exist, and drops the
// leading empty buckets.
//
// storedByUse is the histogram of the keys known from store events to be in L1, by the batch of cache events in which
// they were last used.
func (k *keyClassifier) decrementUseCount(lastUse batchNumber) {
	i, _ := slices.BinarySearchFunc(k.storedByUse, lastUse, func(u useCount, t batchNumber) int {
		return cmp.Compare(u.batch, t)
	})
	k.storedByUse[i].keys--
	for len(k.storedByUse) > 0 && k.storedByUse[0].keys == 0 {
		k.storedByUse = k.storedByUse[1:]
	}
}

// oldestUse returns the number of the batch of cache events in which the least recently used stored key was last used,
// ignoring the skip oldest keys. It returns the current batch if there are no more than skip stored keys.
//
// A stored key is a key that is known to be in the server's L1 because of a store event.
func (k *keyClassifier) oldestUse(skip int64) batchNumber {
	for _, use := range k.storedByUse {
		skip -= use.keys
		if skip < 0 {
			return use.batch
		}
	}
	return k.currentBatch
}
