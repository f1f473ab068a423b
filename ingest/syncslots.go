package ingest

import (
	"cmp"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// slotTTL is how long a worker has to start its sync after it was granted a slot. LMCache's workers first wait for
	// up to 5 s. If the command was lost, the next heartbeat within the TTL gets the command again.
	slotTTL = 30 * time.Second

	// minSyncDuration is the shortest possible full sync: LMCache waits 5 s before it polls for completion. Grants are
	// spread evenly over this time (one every 1.25 s with the default of 4 slots), so that engines send their key lists
	// one after another. The spacing delays no worker, because no slot can become free sooner.
	minSyncDuration = 5 * time.Second

	// slotsFullDelay is the time before the slots are checked again after all of them were in use. A check scans all
	// workers, and after a loss of state every heartbeat requests a slot.
	slotsFullDelay = time.Second

	// newTermDelay is how long a new leader grants no slots. The leader learns of its predecessor's grants only when
	// those workers start, which they do within 5 s of their last heartbeat.
	newTermDelay = 10 * time.Second

	// A worker whose sync was aborted, or that did not use its slot, gets no new slot for initialSyncBackoff. The
	// backoff doubles with each failure, up to maxSyncBackoff.
	initialSyncBackoff = 30 * time.Second
	maxSyncBackoff     = 10 * time.Minute

	// syncsBeforeBackoff is the number of full syncs that a worker that keeps losing events gets before the same
	// backoff applies. Otherwise a link with 1% message loss would freeze its engine half of the time. The count resets
	// after backoffResetTime without a slot.
	syncsBeforeBackoff = 5
	backoffResetTime   = 2 * maxSyncBackoff
)

// syncBackoff returns the time for which a worker gets no slot after the given number of consecutive failures.
func syncBackoff(failures int) time.Duration {
	if failures <= 0 {
		return 0
	}
	return backoff.Exponential{Initial: initialSyncBackoff, Max: maxSyncBackoff}.Delay(failures)
}

// syncSlots limits the number of concurrent full syncs in the cluster, because a syncing engine stores nothing for
// seconds. Only the leader's syncSlots is used.
//
// A slot is in use by each worker that is syncing according to the registry, and by each worker that this leader has
// granted a slot and that has not started yet. Failed syncs are recorded in the registry, so every leader knows of
// them. Unused grants are known only to the leader that made them.
//
// Concurrency: safe for concurrent use.
type syncSlots struct {
	max         int
	stats       *counters
	pendingSync func(registry.WorkerRef) (registry.Owed, bool) // returns a worker's pending sync (Registry.SyncWanted)
	syncing     func() int                                     // returns the number of running syncs

	mu sync.Mutex
	// history holds the workers that had a grant in the last backoffResetTime, or that still need a sync.
	history map[registry.WorkerRef]*slotHistory
	granted map[registry.WorkerRef]*slotHistory // subset of history whose grant is unused and not expired; at most max
	next    time.Time                           // no slot is granted before this time
	checked time.Time                           // time of the latest call of expire
	term    uint64                              // the term in which this replica leads, or last led
}

// slotHistory is this leader's record of the slots that it has granted to one worker.
type slotHistory struct {
	grantedAt    time.Time // time of the latest grant
	started      uint64    // registry.Owed.Started at the grant; a change means that the sync has started
	endedAt      time.Time // time at which the latest slot ended
	starts       int       // syncs started since the last backoff reset
	unusedGrants int       // consecutive grants without a started sync
	backoffUntil time.Time // the worker gets no slot before this time
}

// beginTerm records the term in which this replica is the leader.
func (s *syncSlots) beginTerm(term uint64, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.term != term {
		s.term = term
		s.next = now.Add(newTermDelay)
	}
}

// tryGrant grants a slot to a worker that needs a sync, if possible, and reports whether the worker holds a slot.
func (s *syncSlots) tryGrant(w registry.WorkerRef, owed registry.Owed, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if slot := s.granted[w]; slot != nil && now.Sub(slot.grantedAt) < slotTTL && slot.started == owed.Started {
		return true // Repeat the grant until it expires, because the response may have been lost.
	}
	past := cmp.Or(s.history[w], new(slotHistory))
	failureBackoffUntil := time.UnixMicro(int64(owed.FailedAt)).Add(syncBackoff(owed.Failures))
	if now.Before(s.next) || now.Before(past.backoffUntil) || now.Before(failureBackoffUntil) {
		return false
	}
	s.endSlots(now)
	if now.Before(past.backoffUntil) { // endSlots may have ended this worker's own slot.
		return false
	}
	isRepeatGrant := past.unusedGrants > 0
	if isRepeatGrant && s.countRepeatGrants() >= (s.max+1)/2 {
		return false
	}
	if s.syncing()+len(s.granted) >= s.max {
		s.next = now.Add(slotsFullDelay)
		return false
	}
	if s.granted == nil {
		s.granted = make(map[registry.WorkerRef]*slotHistory)
		s.history = make(map[registry.WorkerRef]*slotHistory)
	}
	if now.Sub(past.endedAt) >= backoffResetTime || owed.Failures > 0 { // Failed syncs have their own backoff.
		past.starts = 0
	}
	past.grantedAt = now
	past.started = owed.Started
	s.granted[w] = past
	s.history[w] = past
	s.next = now.Add(minSyncDuration / time.Duration(s.max))
	return true
}

// countRepeatGrants returns the number of workers that hold a slot and left an earlier slot unused. Such workers get at
// most half of the slots, so that workers that cannot sync (they have no CPU backend, and do not report that) do not
// starve the others. The caller holds mu.
func (s *syncSlots) countRepeatGrants() (n int) {
	for _, slot := range s.granted {
		if slot.unusedGrants > 0 {
			n++
		}
	}
	return n
}

// expire ends finished slots, and discards the history of workers that need no sync and have had no slot for a long
// time.
func (s *syncSlots) expire(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.checked.Sub(now) > newTermDelay { // The clock was set back, so every delay would last that much longer.
		s.history = nil
		s.granted = nil
		s.next = now.Add(newTermDelay)
	}
	s.checked = now
	s.endSlots(now)
	for w, past := range s.history {
		if _, wanted := s.pendingSync(w); !wanted && now.Sub(past.endedAt) >= backoffResetTime {
			delete(s.history, w)
		}
	}
}

// endSlots ends the slots of workers that have started, or did not start in time. The caller holds mu.
func (s *syncSlots) endSlots(now time.Time) {
	for w, slot := range s.granted {
		owed, wanted := s.pendingSync(w)
		switch {
		// The sync has started (another may already be pending), or the worker is gone.
		case !wanted || owed.Started != slot.started:
			slot.starts++
			slot.unusedGrants = 0
			slot.backoffUntil = now.Add(syncBackoff(slot.starts - syncsBeforeBackoff + 1))
		case now.Sub(slot.grantedAt) >= slotTTL:
			slot.unusedGrants++
			slot.backoffUntil = slot.grantedAt.Add(slotTTL + syncBackoff(slot.unusedGrants))
			s.stats.count(func(n *Stats) { n.SyncsNotStarted++ })
		default:
			continue
		}
		slot.endedAt = now
		delete(s.granted, w)
	}
}
