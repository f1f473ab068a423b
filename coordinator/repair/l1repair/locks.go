package l1repair

import (
	"math"
	"time"
)

// An eviction skips keys with a read lock, so it proves nothing about locked keys. A request that locks a key also
// reports an access to the key. A key therefore has no lock if it was last used before a status sample that shows no
// locks, or if its last use is older than the lock TTL. This inference applies only to evictions after the sample, so
// it must wait until all earlier reports have arrived.
//
// A prefetch reports its accesses only when it ends, so an eviction can still skip a key whose last known use is old.
// A turnover is therefore full only once the locks that existed during its evictions have ended too.

// batchCheckpoint pairs the time of a sample with the number of the first batch that the sample does not cover.
type batchCheckpoint struct {
	batch batchNumber
	at    time.Time
}

// lockHistory infers from the samples which keys cannot have a read lock any more.
type lockHistory struct {
	// mayBeLocked holds, oldest first, the checkpoints before which a used key may still be locked.
	mayBeLocked []batchCheckpoint
	// unconfirmed holds, oldest first, the checkpoints before which no used key was locked at their time. Delete events
	// from before that time may still arrive.
	unconfirmed []batchCheckpoint
	// confirmed is the newest such checkpoint whose earlier events have all arrived.
	confirmed batchCheckpoint
	// lockSeenAt is the time of the latest sample that showed a lock, or zero.
	lockSeenAt time.Time
}

// recordLocks notes whether a sample shows any lock. Call it before handling the batches that precede the sample.
func (h *lockHistory) recordLocks(sample statusSample) {
	if sample.LockedKeys > 0 {
		h.lockSeenAt = sample.requested
	}
}

// addSample queues the newest checkpoint that the sample shows to be unlocked: its own if it shows no locks, and
// otherwise the newest one that is older than the lock TTL. All batches before next precede the sample.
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

// confirmUntil records that all events up to a time have arrived.
func (h *lockHistory) confirmUntil(until time.Time) {
	for len(h.unconfirmed) > 0 && !h.unconfirmed[0].at.After(until) {
		h.confirmed = h.unconfirmed[0]
		h.unconfirmed = h.unconfirmed[1:]
	}
}

// unlockedBefore returns a batch number such that the keys that were last used before it have no lock. It is
// math.MaxInt64 if no key is locked, and 0 if any may be.
func (h *lockHistory) unlockedBefore() batchNumber {
	if h.lockSeenAt.IsZero() || h.confirmed.at.After(h.lockSeenAt) {
		return math.MaxInt64
	}
	return h.confirmed.batch
}
