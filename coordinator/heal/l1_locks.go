package heal

import (
	"math"
	"time"
)

// An eviction skips keys with a read lock, so it proves nothing about locked keys. A request that locks a key also
// reports an access to the key. A key therefore has no lock if it was last used before a status sample that shows no
// locks, or if its last use is older than the lock TTL. This inference applies only to evictions after the sample, so
// it must wait until all earlier reports have arrived.

// checkpoint relates a batch number to a time on the leader's clock.
type checkpoint struct {
	batch batchNumber
	at    time.Time
}

// lockHistory derives from one server's status samples which keys an eviction cannot have skipped.
type lockHistory struct {
	// mayBeLocked holds the samples whose locks may not have ended yet, oldest first.
	mayBeLocked []checkpoint
	// unsynced holds conclusions that wait for earlier events, oldest first. Each states that keys last used before its
	// batch had no lock at its time.
	unsynced []checkpoint
	// synced is the newest conclusion that applies to all further batches.
	synced checkpoint
	// lockSeenAt is the time of the latest sample that showed locks, or zero.
	lockSeenAt time.Time
}

// recordLocks records whether a sample shows locks. Call it before handling the batches that precede the sample.
func (h *lockHistory) recordLocks(sample statusSample) {
	if sample.LockedKeys > 0 {
		h.lockSeenAt = sample.requested
	}
}

// addSample records a status sample. All batches before next were applied before the sample was requested.
func (h *lockHistory) addSample(sample statusSample, next batchNumber) {
	h.mayBeLocked = append(h.mayBeLocked, checkpoint{batch: next, at: sample.requested})
	unlockedBefore := batchNumber(0)
	for len(h.mayBeLocked) > 0 {
		oldest := h.mayBeLocked[0]
		if sample.LockedKeys > 0 && sample.requested.Sub(oldest.at) < sample.LockTTL {
			break
		}
		unlockedBefore = oldest.batch
		h.mayBeLocked = h.mayBeLocked[1:]
	}
	if unlockedBefore > 0 && len(h.unsynced) < maxOpenWindows {
		h.unsynced = append(h.unsynced, checkpoint{batch: unlockedBefore, at: sample.requested})
	}
}

// sync records that all events up to a time have arrived.
func (h *lockHistory) sync(until time.Time) {
	for len(h.unsynced) > 0 && !h.unsynced[0].at.After(until) {
		h.synced = h.unsynced[0]
		h.unsynced = h.unsynced[1:]
	}
}

// unlockedBefore returns a batch number such that keys last used before it had no lock when the next batch was sent.
// While the samples show no locks, all keys count as unlocked.
func (h *lockHistory) unlockedBefore() batchNumber {
	if h.lockSeenAt.IsZero() || h.synced.at.After(h.lockSeenAt) {
		return math.MaxInt64
	}
	return h.synced.batch
}
