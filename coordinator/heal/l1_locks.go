package heal

import (
	"math"
	"time"
)

// An eviction skips keys with a read lock, so it proves nothing about them. A request that locks a key
// also uses it. A key therefore has no lock if it was last used before a count without locks, or longer
// ago than a lock lasts. That holds only for evictions after the count, and reports arrive late.

// checkpoint relates a tick to the leader's clock.
type checkpoint struct {
	tick tick
	at   time.Time
}

// lockHistory derives from the counts of one server which keys an eviction cannot have skipped.
type lockHistory struct {
	// mayBeLocked holds the counts whose locks may not have ended yet, oldest first.
	mayBeLocked []checkpoint
	// unsynced holds conclusions that wait for earlier events, oldest first. In each, keys that were last
	// used before the tick had no lock at the time.
	unsynced []checkpoint
	// synced is the newest conclusion that applies to all further batches.
	synced checkpoint
	// lockSeenAt is the time of the latest count with locks, or zero.
	lockSeenAt time.Time
}

// noteLocks records whether a count has found locks. It must precede the batches from before the count.
func (h *lockHistory) noteLocks(sample census) {
	if sample.LockedKeys > 0 {
		h.lockSeenAt = sample.requested
	}
}

// addCensus records a count. All batches before the tick next were applied before its request.
func (h *lockHistory) addCensus(sample census, next tick) {
	h.mayBeLocked = append(h.mayBeLocked, checkpoint{tick: next, at: sample.requested})
	unlockedBefore := tick(0)
	for len(h.mayBeLocked) > 0 {
		oldest := h.mayBeLocked[0]
		if sample.LockedKeys > 0 && sample.requested.Sub(oldest.at) < sample.LockTTL {
			break
		}
		unlockedBefore = oldest.tick
		h.mayBeLocked = h.mayBeLocked[1:]
	}
	if unlockedBefore > 0 && len(h.unsynced) < maxOpenWindows {
		h.unsynced = append(h.unsynced, checkpoint{tick: unlockedBefore, at: sample.requested})
	}
}

// sync records that all events up to a time have arrived.
func (h *lockHistory) sync(until time.Time) {
	for len(h.unsynced) > 0 && !h.unsynced[0].at.After(until) {
		h.synced = h.unsynced[0]
		h.unsynced = h.unsynced[1:]
	}
}

// unlockedBefore returns the tick before which a key's last use must lie for the key to have had no lock
// when the next batch was sent. While the counts find no locks, that is assumed of all keys.
func (h *lockHistory) unlockedBefore() tick {
	if h.lockSeenAt.IsZero() || h.synced.at.After(h.lockSeenAt) {
		return math.MaxInt64
	}
	return h.synced.tick
}
