package heal

import (
	"math"
	"time"
)

// An eviction skips keys with a read lock, so it proves nothing about locked keys. A request that locks a key also
// reports an access to the key. A key therefore has no lock if it was last used before a status sample that shows no
// locks, or if its last use is older than the lock TTL. This inference applies only to evictions after the sample, so
// it must wait until all earlier reports have arrived.

// batchCheckpoint pairs a position in an MP server's sequence of L1 cache events with the time of a GET /status
// request. An L1 repair uses it to record which keys may have had a read lock at that time. The fields of lockHistory
// define the exact meaning.
type batchCheckpoint struct {
	// batch is the number of the first batch of L1 cache events that the checkpoint does not cover. The checkpoint is
	// about the read locks of keys that were last used before that batch.
	batch batchNumber
	// at is the time, by the leader's clock, of the GET /status request that asked for the number of read locks in the
	// server's L1.
	at time.Time
}

// lockHistory infers from one server's responses to GET /status which of its L1 keys cannot have a read lock any more.
// Eviction skips locked keys, so only unlocked keys are known to be gone once a more recently used key is evicted.
type lockHistory struct {
	// mayBeLocked holds, oldest first, the time and the next batch number of each GET /status request whose preceding
	// batches of cache events may have used L1 keys that still have a read lock.
	mayBeLocked []batchCheckpoint
	// unconfirmed holds checkpoints, oldest first. Each states that the L1 keys last used before its batch of cache
	// events had no read lock at its time. They cannot be used yet, because delete events from before that time may
	// still arrive.
	unconfirmed []batchCheckpoint
	// confirmed is the newest checkpoint whose earlier cache events have all arrived. It states that the L1 keys last
	// used before its batch have no read lock, and applies to all further batches.
	confirmed batchCheckpoint
	// lockSeenAt is the time of the latest GET /status request that showed read locks in the server's L1, or zero.
	lockSeenAt time.Time
}

// recordLocks sets lockSeenAt to the request time of sample, a response to GET /status, if the sample shows any read
// lock in the server's L1. Call it before handling the batches of cache events that precede the sample.
func (h *lockHistory) recordLocks(sample statusSample) {
	if sample.LockedKeys > 0 {
		h.lockSeenAt = sample.requested
	}
}

// addSample infers from a status sample (a response to GET /status) a batch number such that L1 keys last used before
// that batch of cache events have no read lock. That is next if the sample shows no locks, and otherwise the value of
// next at the newest sample that is at least the lock TTL old. If there is such a number, addSample queues it in
// unconfirmed until the earlier events have arrived, unless that queue has maxOpenWindows elements. All batches before
// next were applied before the sample was requested. addSample keeps next in mayBeLocked until the locks of those
// batches must have ended.
func (h *lockHistory) addSample(sample statusSample, next batchNumber) {
	h.mayBeLocked = append(h.mayBeLocked, batchCheckpoint{batch: next, at: sample.requested})
	unlockedBefore := batchNumber(0)
	for len(h.mayBeLocked) > 0 {
		oldest := h.mayBeLocked[0]
		if sample.LockedKeys > 0 && sample.requested.Sub(oldest.at) < sample.LockTTL {
			break
		}
		unlockedBefore = oldest.batch
		h.mayBeLocked = h.mayBeLocked[1:]
	}
	if unlockedBefore > 0 && len(h.unconfirmed) < maxOpenWindows {
		h.unconfirmed = append(h.unconfirmed, batchCheckpoint{batch: unlockedBefore, at: sample.requested})
	}
}

// confirmUntil records that all cache events that happened up to a time have arrived. It removes the checkpoints up to
// that time from unconfirmed, and makes the newest of them the confirmed one.
//
// A checkpoint states that the L1 keys last used before some batch had no read lock at some time. unlockedBefore uses
// only the confirmed checkpoint.
func (h *lockHistory) confirmUntil(until time.Time) {
	for len(h.unconfirmed) > 0 && !h.unconfirmed[0].at.After(until) {
		h.confirmed = h.unconfirmed[0]
		h.unconfirmed = h.unconfirmed[1:]
	}
}

// unlockedBefore returns a batch number such that L1 keys last used before that batch of cache events had no read lock
// when the next batch was sent. It returns math.MaxInt64, meaning that all keys are unlocked, if no GET /status
// response has shown a lock. It also does so if a later response has shown none, and all events before that response
// have arrived. It returns 0 if no key is known to be unlocked.
func (h *lockHistory) unlockedBefore() batchNumber {
	if h.lockSeenAt.IsZero() || h.confirmed.at.After(h.lockSeenAt) {
		return math.MaxInt64
	}
	return h.confirmed.batch
}
