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

// batchNumber is a logical clock that counts the L1 batches since tracking began, starting at 1.
type batchNumber int64

// keyID is a 64-bit fingerprint of a key.
type keyID uint64

// candidate is a possible survivor: a key that was accessed, but neither stored nor deleted. An access
// does not prove residency, because LMCache also reports accesses to keys that L1 lacks.
type candidate struct {
	key     chunks.Key
	lastUse batchNumber
	// probed is true after a prefetch was sent for the key. foundAt is the time at which that prefetch
	// was seen to have found the key, or zero.
	probed  bool
	foundAt time.Time
}

// useCount is the number of stored keys whose last use was in one batch.
type useCount struct {
	batch batchNumber
	keys  int64
}

// eviction is a delete that followed LRU order.
type eviction struct {
	lastUse batchNumber
	// unlockedBefore is l1Conditions.unlockedBefore at the time of the delete. An eviction skips locked
	// keys, so it says nothing about keys whose locks ended later.
	unlockedBefore batchNumber
}

// minEvictionEvidence is the least number of evictions that can prove a turnover.
const minEvictionEvidence = 4

// l1Keys holds the classification of one server's keys. It performs no I/O and reads no clock.
type l1Keys struct {
	seed    maphash.Seed
	current batchNumber // the batch that was handled last

	// stored maps each key that is resident because of a store event to its last use.
	stored map[keyID]batchNumber
	// storedByUse counts the keys in stored by their last use, in ascending order.
	storedByUse []useCount
	// deleted holds keys that are absent because of a delete event, so that an access does not make
	// them candidates. It is needed only while candidates are admitted.
	deleted    map[keyID]struct{}
	candidates map[keyID]*candidate
	// netStores is the number of store events minus the number of delete events.
	netStores int64

	// candidatesSince is the batch after which every accessed key has been considered as a candidate.
	candidatesSince batchNumber
	// evictions holds the most recent evictions, oldest first.
	evictions []eviction
	// Keys last used before evictedBefore have been evicted, unless they were locked. Keys last used
	// before goneBefore have been evicted in any case. Both are 0 until the first turnover.
	evictedBefore, goneBefore batchNumber
}

// l1Conditions is what a server's status says about the period in which a batch was sent.
type l1Conditions struct {
	residentKeys, lockedKeys int64
	lru                      bool
	// unlockedBefore is a batch number. Keys that were last used before that batch have no read lock.
	unlockedBefore batchNumber
}

func newL1Keys() *l1Keys {
	return &l1Keys{
		seed:       maphash.MakeSeed(),
		stored:     map[keyID]batchNumber{},
		deleted:    map[keyID]struct{}{},
		candidates: map[keyID]*candidate{},
	}
}

func (k *l1Keys) id(key chunks.Key) keyID { return keyID(maphash.Comparable(k.seed, key.Name())) }

// size returns the number of keys that take memory.
func (k *l1Keys) size() int64 { return int64(len(k.stored) + len(k.deleted) + len(k.candidates)) }

// turnedOver reports whether every survivor is a candidate.
func (k *l1Keys) turnedOver() bool { return k.goneBefore > 0 }

// store handles a batch of store events.
func (k *l1Keys) store(families []chunks.Family, runs []chunks.Run) {
	k.current++
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		if _, resident := k.stored[id]; !resident {
			k.netStores++
		}
		delete(k.deleted, id)
		delete(k.candidates, id) // LMCache reports a store only for a key that was absent.
		k.useStored(id)
	}
}

// access handles a batch of access events.
func (k *l1Keys) access(families []chunks.Family, runs []chunks.Run, conditions l1Conditions) {
	k.current++
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		_, resident := k.stored[id]
		_, absent := k.deleted[id]
		c := k.candidates[id]
		switch {
		case resident:
			k.useStored(id)
		case c != nil && c.lastUse < k.goneBefore:
			delete(k.candidates, id)
		case c != nil:
			c.lastUse = k.current
		case !absent && !k.turnedOver():
			key.Hash = bytes.Clone(key.Hash)
			k.candidates[id] = &candidate{key: key, lastUse: k.current}
		}
	}
	if int64(len(k.candidates)) > maxAbsentKeys(conditions) {
		k.candidates = map[keyID]*candidate{}
		k.restartTurnover()
	}
}

// maxAbsentKeys limits the candidates and the deleted keys, which the size of L1 does not limit.
func maxAbsentKeys(conditions l1Conditions) int64 { return 4*conditions.residentKeys + 1<<16 }

// remove handles a batch of delete events.
func (k *l1Keys) remove(families []chunks.Family, runs []chunks.Run, conditions l1Conditions) {
	k.current++
	var lastUses []batchNumber
	for key := range chunks.Keys(families, runs) {
		id := k.id(key)
		if _, absent := k.deleted[id]; absent {
			continue
		}
		k.netStores--
		if !k.turnedOver() {
			k.deleted[id] = struct{}{}
		}
		if lastUse, resident := k.stored[id]; resident {
			delete(k.stored, id)
			k.uncountUse(lastUse)
			lastUses = append(lastUses, lastUse)
		} else if c := k.candidates[id]; c != nil {
			delete(k.candidates, id)
			lastUses = append(lastUses, c.lastUse)
		} else {
			// An unused survivor has outlasted the earlier deletes, so those were no evictions.
			k.evictions = k.evictions[:0]
		}
	}
	if int64(len(k.deleted)) > maxAbsentKeys(conditions) {
		clear(k.deleted) // This can only add candidates.
	}
	k.inferEvictions(lastUses, conditions)
}

// inferEvictions advances evictedBefore and goneBefore after keys with the given last uses were deleted.
//
// Events do not say why a key was deleted. The end of a temporary copy or an explicit delete proves
// nothing about older keys. A delete therefore counts as an eviction only if it took the least recently
// used keys of a well-filled cache, and a conclusion needs an eighth of the cache to have gone that way.
func (k *l1Keys) inferEvictions(lastUses []batchNumber, conditions l1Conditions) {
	needed := max(conditions.residentKeys/8, minEvictionEvidence)
	newerStored := int64(len(k.stored)) - conditions.lockedKeys
	wellFilled := newerStored >= needed && newerStored+int64(len(k.candidates)) >= conditions.residentKeys/2
	if !conditions.lru || !wellFilled {
		return
	}

	oldestRemaining := k.oldestUse(conditions.lockedKeys)
	slices.Sort(lastUses)
	for _, lastUse := range lastUses {
		if lastUse > k.candidatesSince && lastUse <= oldestRemaining {
			k.evictions = append(k.evictions, eviction{lastUse: lastUse, unlockedBefore: conditions.unlockedBefore})
		}
	}
	surplus := int64(len(k.evictions)) - needed
	if surplus < 0 || len(lastUses) == 0 || lastUses[0] > oldestRemaining {
		return
	}
	k.evictions = slices.Delete(k.evictions, 0, int(surplus))

	// Any one of these deletes may be the only true eviction, so conclude only what each of them proves.
	evicted, gone := k.current, k.current
	for _, e := range k.evictions {
		evicted = min(evicted, e.lastUse)
		gone = min(gone, e.lastUse, e.unlockedBefore)
	}
	k.evictedBefore = max(k.evictedBefore, evicted)
	if gone > k.candidatesSince {
		k.goneBefore = max(k.goneBefore, gone)
	}
	if k.turnedOver() && len(k.deleted) > 0 {
		k.deleted = map[keyID]struct{}{}
	}
}

// restartTurnover discards the conclusions from the eviction order, and admits candidates again.
func (k *l1Keys) restartTurnover() {
	k.candidatesSince = k.current
	k.evictions = nil
	k.evictedBefore = 0
	k.goneBefore = 0
}

// pruneCandidates removes the candidates that would have been evicted if they had been resident.
func (k *l1Keys) pruneCandidates() {
	if k.turnedOver() {
		maps.DeleteFunc(k.candidates, func(_ keyID, c *candidate) bool { return c.lastUse < k.goneBefore })
	}
}

// useStored records that a resident key was stored or accessed in the current batch.
func (k *l1Keys) useStored(id keyID) {
	if lastUse, resident := k.stored[id]; resident {
		k.uncountUse(lastUse)
	}
	k.stored[id] = k.current
	if n := len(k.storedByUse); n == 0 || k.storedByUse[n-1].batch != k.current {
		if n > 2*len(k.stored) {
			k.storedByUse = slices.DeleteFunc(k.storedByUse, func(u useCount) bool { return u.keys == 0 })
		}
		k.storedByUse = append(k.storedByUse, useCount{batch: k.current})
	}
	k.storedByUse[len(k.storedByUse)-1].keys++
}

// uncountUse removes one key from storedByUse.
func (k *l1Keys) uncountUse(lastUse batchNumber) {
	i, _ := slices.BinarySearchFunc(k.storedByUse, lastUse, func(u useCount, t batchNumber) int {
		return cmp.Compare(u.batch, t)
	})
	k.storedByUse[i].keys--
	for len(k.storedByUse) > 0 && k.storedByUse[0].keys == 0 {
		k.storedByUse = k.storedByUse[1:]
	}
}

// oldestUse returns the last use of the least recently used stored key, ignoring the oldest skip keys.
func (k *l1Keys) oldestUse(skip int64) batchNumber {
	for _, use := range k.storedByUse {
		skip -= use.keys
		if skip < 0 {
			return use.batch
		}
	}
	return k.current
}
