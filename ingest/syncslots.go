package ingest

import (
	"cmp"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/registry"
)

const (
	// slotTime is how long a worker that was asked has to start its sync. LMCache's workers
	// wait for up to 5 s first. If the command was lost, the next heartbeat in this time
	// gets it again.
	slotTime = 30 * time.Second

	// syncTime is the least time that a full sync takes: LMCache waits for 5 s before it
	// asks whether everything has arrived. Slots are spread evenly over it, however many
	// are free; with the default of 4, one every 1.25 s. So the engines send their lists of
	// keys (2000 every 5 ms) one after the other. This delays no worker, because no slot
	// becomes free again sooner.
	syncTime = 5 * time.Second

	// fullTime is how long slots are not checked again after all of them were taken: a
	// check goes through all workers, and after a loss of state each of them asks with
	// every heartbeat.
	fullTime = time.Second

	// termHold is how long a new leader grants no slots. It cannot know which workers its
	// predecessor has asked until they start, which they do within 5 s of their last
	// heartbeat.
	termHold = 10 * time.Second

	// A worker whose sync was given up, or that was asked and did not start one, is not
	// asked again for firstPause. The pause doubles each time, up to lastPause.
	firstPause = 30 * time.Second
	lastPause  = 10 * time.Minute

	// freeSyncs is how many full syncs a worker that keeps losing events is asked for
	// without a pause; then the same pauses begin. Otherwise a link that drops one message
	// in a hundred would keep its engine frozen half of the time. The count starts again
	// after calmTime without a slot.
	freeSyncs = 5
	calmTime  = 2 * lastPause
)

// pauseAfter is how long a worker is not asked after this many failures in a row.
func pauseAfter(failures int) time.Duration {
	if failures <= 0 {
		return 0
	}
	return backoff.Exponential{Initial: firstPause, Max: lastPause}.Delay(failures)
}

// syncSlots decides which of the workers that owe a full sync are asked for it now. A
// syncing engine stores nothing for seconds, so at most max workers sync at the same time.
// The leader's syncSlots decide for all replicas.
//
// The workers counted are those that are syncing according to the registry, and those that
// this leader has asked and that have not started yet. The registry, and so every leader,
// knows whose syncs fail. Only the leader that asked knows which workers do not even start.
//
// Concurrency: any goroutine.
type syncSlots struct {
	max     int
	stats   *counters
	owes    func(registry.WorkerRef) (registry.Owed, bool) // a full sync that has not begun: Registry.SyncWanted
	syncing func() int                                     // how many workers sync now

	mu    sync.Mutex
	past  map[registry.WorkerRef]*asked // workers that had a slot in the last calmTime, or owe a sync since then
	asked map[registry.WorkerRef]*asked // of them, those asked in the last slotTime and not started yet: at most max
	next  time.Time                     // no slot is granted before this time
	term  uint64                        // the term in which this replica leads, or last led
}

// asked is what this leader remembers about a worker that it has asked.
type asked struct {
	at      time.Time // when it got its last slot
	started uint64    // registry.Owed.Started at that time: another number means that it has begun since
	last    time.Time // when its last slot ended
	starts  int       // syncs started, without a calmTime in between
	vain    int       // slots in a row without a started sync
	until   time.Time // not asked again before this time
}

// begin records the term in which this replica leads.
func (s *syncSlots) begin(term uint64, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.term != term {
		s.term, s.next = term, now.Add(termHold)
	}
}

// ask reports whether to ask w now, which owes a sync.
func (s *syncSlots) ask(w registry.WorkerRef, owed registry.Owed, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if slot := s.asked[w]; slot != nil && now.Sub(slot.at) < slotTime && slot.started == owed.Started {
		return true // repeat the answer while the slot lasts: it may have been lost
	}
	past := cmp.Or(s.past[w], new(asked))
	failed := time.UnixMicro(int64(owed.FailedAt))
	if now.Before(s.next) || now.Before(past.until) || now.Before(failed.Add(pauseAfter(owed.Failures))) {
		return false
	}
	s.endSlots(now)
	if now.Before(past.until) || past.vain > 0 && s.askedAgain() >= (s.max+1)/2 {
		return false
	}
	if s.syncing()+len(s.asked) >= s.max {
		s.next = now.Add(fullTime)
		return false
	}
	if s.asked == nil {
		s.asked, s.past = make(map[registry.WorkerRef]*asked), make(map[registry.WorkerRef]*asked)
	}
	if now.Sub(past.last) >= calmTime || owed.Failures > 0 { // failures have pauses of their own
		past.starts = 0
	}
	past.at, past.started = now, owed.Started
	s.asked[w], s.past[w] = past, past
	s.next = now.Add(syncTime / time.Duration(s.max))
	return true
}

// askedAgain counts the workers that have a slot and did not start a sync with an earlier
// one. They get at most half of the slots, so that workers that cannot sync (they have no
// CPU backend, and do not report it) do not keep the others from syncing. The caller holds
// mu.
func (s *syncSlots) askedAgain() (n int) {
	for _, slot := range s.asked {
		if slot.vain > 0 {
			n++
		}
	}
	return n
}

// look ends slots, and forgets workers that owe nothing and have had no slot for long.
func (s *syncSlots) look(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endSlots(now)
	for w, past := range s.past {
		if _, wanted := s.owes(w); !wanted && now.Sub(past.last) >= calmTime {
			delete(s.past, w)
		}
	}
}

// endSlots ends the slots of workers that have started, or did not start in time. The caller holds mu.
func (s *syncSlots) endSlots(now time.Time) {
	for w, slot := range s.asked {
		owed, wanted := s.owes(w)
		switch {
		case !wanted || owed.Started != slot.started: // it has begun, and may owe another one already; or it is gone
			slot.starts, slot.vain = slot.starts+1, 0
			slot.until = now.Add(pauseAfter(slot.starts - freeSyncs + 1))
		case now.Sub(slot.at) >= slotTime:
			slot.vain++
			slot.until = slot.at.Add(slotTime + pauseAfter(slot.vain))
			s.stats.count(func(n *Stats) { n.SyncsNotStarted++ })
		default:
			continue
		}
		slot.last = now
		delete(s.asked, w)
	}
}
