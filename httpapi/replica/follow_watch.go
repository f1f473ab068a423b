package replica

import (
	"sync"
	"time"
)

// A record is checked after a sixteenth of the request's time so far, within these bounds.
const minRecordPoll, maxRecordPoll = 5 * time.Millisecond, 250 * time.Millisecond

// recordWatch checks the records of all following requests with one timer. Under overload, a replica has hundreds of
// them, and waking each for its own checks would take an eighth of its CPU time.
//
// Concurrency: any goroutine may call the methods. The timer runs only while requests wait.
type recordWatch struct {
	// isFinal reports whether an operation has ended.
	isFinal func(id string) bool
	// isReliable reports whether this replica has a leader, and will learn of an operation's end in time.
	isReliable func() bool

	mu      sync.Mutex
	waiting map[*recordWaiter]struct{}
	timer   *time.Timer
	checkAt time.Time // when the timer fires, or zero
}

type recordWaiter struct {
	id      string
	arrived time.Time
	due     time.Time
	// woken is closed when the operation has ended, or the request must poll the leader.
	woken chan struct{}
	// wasReliable is true if a check has found the replica reliable.
	wasReliable bool
}

func (w *recordWaiter) postpone(now time.Time) {
	w.due = now.Add(min(max(now.Sub(w.arrived)/16, minRecordPoll), maxRecordPoll))
}

// add starts watching an operation. The caller must call remove.
func (rw *recordWatch) add(id string, arrived time.Time) *recordWaiter {
	w := &recordWaiter{id: id, arrived: arrived, woken: make(chan struct{})}
	w.postpone(time.Now())
	rw.mu.Lock()
	defer rw.mu.Unlock()
	rw.waiting[w] = struct{}{}
	rw.scheduleLocked(w.due)
	return w
}

func (rw *recordWatch) remove(w *recordWaiter) (wasReliable bool) {
	rw.mu.Lock()
	defer rw.mu.Unlock()
	delete(rw.waiting, w)
	return w.wasReliable
}

// scheduleLocked makes sure that check runs no later than at.
func (rw *recordWatch) scheduleLocked(at time.Time) {
	if !rw.checkAt.IsZero() && !at.Before(rw.checkAt) {
		return
	}
	rw.checkAt = at
	if rw.timer == nil {
		rw.timer = time.AfterFunc(time.Until(at), rw.check)
	} else {
		rw.timer.Reset(time.Until(at))
	}
}

// check looks at the records that are due.
func (rw *recordWatch) check() {
	isReliable := rw.isReliable()
	now := time.Now()
	rw.mu.Lock()
	defer rw.mu.Unlock()
	rw.checkAt = time.Time{}
	next := now.Add(maxRecordPoll)
	for w := range rw.waiting {
		if !w.due.After(now) {
			if !isReliable || rw.isFinal(w.id) {
				close(w.woken)
				delete(rw.waiting, w)
				continue
			}
			w.wasReliable = true
			w.postpone(now)
		}
		if w.due.Before(next) {
			next = w.due
		}
	}
	if len(rw.waiting) > 0 {
		rw.scheduleLocked(now.Add(max(next.Sub(now), minRecordPoll)))
	}
}
