package heal

import (
	"math"
	"time"
)

// An eviction skips keys with a read lock, so it proves nothing about locked keys. A request that locks a key also
// reports an access to the key. A key therefore has no lock if it was last used before a status sample that shows no
// locks, or if its last use is older than the lock TTL. This inference applies only to evictions after the sample, so
// it must wait until all earlier reports have arrived.

// batchCheckpoint pairs a position in a server's event stream with the time of a status request. The fields of
// lockHistory define what holds at that position.
type batchCheckpoint struct {
	// batch is the first batch that the checkpoint does not cover.
	batch batchNumber
	// at is the time of the status request by the leader's clock.
	at time.Time
}

// lockHistory infers from one server's status samples which keys cannot have a read lock any more. Eviction skips
// locked keys, so only unlocked keys are known to be gone once a more recently used key is evicted.
type lockHistory struct {
	// mayBeLocked holds one checkpoint, oldest first, for each status sample whose preceding batches may have used keys
	// that are still locked.
	mayBeLocked []batchCheckpoint
	// unconfirmed holds checkpoints, oldest first, that each state that the keys last used before its batch had no lock
	// at its time. They cannot be used yet, because deletes from before that time may still arrive.
	unconfirmed []batchCheckpoint
	// confirmed is the newest checkpoint from unconfirmed whose earlier events have all arrived. It applies to all
	// further batches.
	confirmed batchCheckpoint
	// lockSeenAt is the time of the latest sample that showed locks, or zero.
	lockSeenAt time.Time
}

// recordLocks sets lockSeenAt if a status sample shows any read lock. Call it before handling the batches that precede
// the sample.
func (h *lockHistory) recordLocks(sample statusSample) {
	if sample.LockedKeys > 0 {
		h.lockSeenAt = sample.requested
	}
}

// addSample infers from a status sample (a response to GET /status) a batch number such that keys last used before it
// have no read lock. That is next if the sample shows no locks, and otherwise the value of next at the newest sample
// that is at least the lock TTL old. If there is such a number, addSample queues it in unconfirmed until the earlier
// events have arrived, unless that queue has maxOpenWindows elements. All batches before next were applied before the
// sample was requested.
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

// confirmUntil records that all events that happened up to a time have arrived. It removes the checkpoints up to that
// time from unconfirmed, and makes the newest of them the confirmed one.
//
// A checkpoint states that the keys last used before some batch had no read lock at some time. unlockedBefore uses only
// the confirmed checkpoint.
func (h *lockHistory) confirmUntil(until time.Time) {
	for len(h.unconfirmed) > 0 && !h.unconfirmed[0].at.After(until) {
		h.confirmed = h.unconfirmed[0]
		h.unconfirmed = h.unconfirmed[1:]
	}
}

// unlockedBefore returns a batch number such that keys last used before it had no read lock when the next batch was
// sent. It returns math.MaxInt64, meaning that all keys are unlocked, if no status sample has shown a lock, or if a
// later confirmed sample has shown none.
func (h *lockHistory) unlockedBefore() batchNumber {
	if h.lockSeenAt.IsZero() || h.confirmed.at.After(h.lockSeenAt) {
		return math.MaxInt64
	}
	return h.confirmed.batch
}
