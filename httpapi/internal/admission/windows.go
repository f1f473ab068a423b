package admission

import (
	"maps"
	"sync"
	"time"
)

const (
	// minWindow lets one command wait while another runs, so that the member does not idle.
	minWindow = 2
	// windowGrowth is what each completed command adds to a window. Faster growth would let more commands expire.
	windowGrowth = 1.0 / 16
	// idleTime is how long a queue must have been empty to show that its window is too small. A flood has no such gap.
	idleTime = 250 * time.Millisecond
	// retryAfter is the Retry-After of a refusal. A client that honors it finds an idle queue without a limit.
	retryAfter = time.Second

	// A replica tolerates spareRate expiries per second, and sparePerCompletion for each completed command, because
	// they cost the cluster little. It can save up maxSpare, since commands expire in bursts behind a slow one.
	spareRate          = 50
	sparePerCompletion = 0.25
	maxSpare           = 100
)

// Outcome is what the end of a command says about its queue.
type Outcome int

const (
	// Open means that the command has not ended yet.
	Open Outcome = iota
	// Completed means that the member has responded.
	Completed
	// Unsent means that the leader has accepted the command, and ended it without sending it.
	Unsent
	// Busy means that a replica has refused the command.
	Busy
	// Late means that this replica has refused the command at once, because its backlog is too long for the timeout.
	Late
	// Inconclusive covers all other ends, such as an invalid body or the loss of the leader.
	Inconclusive
)

// Windows limits how many commands of each queue a replica has in flight, like a congestion window in TCP. A queue has
// no limit until its commands keep expiring while the replica has more expiries than it tolerates, or one is Late.
// Each expiry then sets the window to half of the commands that completed during that wait. Each completion widens it a
// little, and an idle period doubles it. The zero value is ready, and safe for concurrent use.
type Windows struct {
	mu      sync.Mutex
	byQueue map[uint64]*window
	sweptAt time.Time
	// lastCompleted is when a command of any queue last completed.
	lastCompleted time.Time
	// spareExpiries is for the queues without a limit. spareMisses is for the expiries and refusals of the others, so
	// that a flood that has been limited leaves the former to the rest of the fleet.
	spareExpiries, spareMisses allowance
}

// allowance is a token bucket for wasted commands. The zero value is full.
type allowance struct {
	used    float64
	updated time.Time
}

// take reports whether another wasted command is tolerable.
func (a *allowance) take(now time.Time) bool {
	a.refund(now.Sub(a.updated).Seconds() * spareRate)
	a.updated = now
	if a.used+1 > maxSpare {
		return false
	}
	a.used++
	return true
}

// exhaust discards the savings, on which a new window would end although its flood goes on.
func (a *allowance) exhaust(now time.Time) { *a = allowance{used: maxSpare, updated: now} }

func (a *allowance) refund(n float64) { a.used = max(a.used-n, 0) }

// window is the state of one queue.
type window struct {
	inFlight  int
	detached  []*Ticket // those in flight whose requests have ended, oldest first
	completed int       // in total
	lastLeft  time.Time // when a command last ended
	congestion
}

// congestion describes a period in which a queue's commands expire or are refused. It is zero outside of one.
type congestion struct {
	began, lastMiss time.Time
	// maxTimeout is the longest timeout that has lately proved too short, most recently at maxTimeoutMissed. Commands
	// with a longer one are exempt.
	maxTimeout       time.Duration
	maxTimeoutMissed time.Time
	// size is 0 until the congestion has proved to be more than a burst or a stall.
	size float64
	// hasRefused is true if the latest command that arrived was refused.
	hasRefused bool
}

// Ticket is a command's place in a window. Only one goroutine may use it, and only the first call of Return or Detach
// has an effect.
type Ticket struct {
	windows *Windows
	window  *window
	timeout time.Duration
	arrived time.Time
	// completedBefore is the window's count when the command arrived.
	completedBefore int
	followsRefusal  bool
	isReturned      bool
	outcome         func() Outcome // of a detached command
}

// Enter counts a command as in flight until its ticket is returned. If the window is full, it returns false instead.
func (ws *Windows) Enter(c Command, timeout time.Duration) (_ *Ticket, hasRoom bool) {
	if c.queue == 0 {
		return nil, true
	}
	now := time.Now()
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.sweepLocked(now)
	w := ws.byQueue[c.queue]
	if w == nil {
		w = &window{}
		ws.byQueue[c.queue] = w
	}
	w.update(now)
	if w.inFlight == 0 && now.Sub(w.lastLeft) >= idleTime {
		w.size *= 2
	}
	if w.size > 0 && timeout <= w.maxTimeout && w.inFlight >= int(w.size) {
		ws.prolong(w, now)
		w.hasRefused = true
		return nil, false
	}
	w.inFlight++
	t := &Ticket{windows: ws, window: w, timeout: timeout, arrived: now, completedBefore: w.completed,
		followsRefusal: w.hasRefused}
	w.hasRefused = false
	return t, true
}

// prolong keeps a window after a miss, unless the replica could tolerate its misses as expiries.
func (ws *Windows) prolong(w *window, now time.Time) {
	if !ws.spareMisses.take(now) {
		w.lastMiss = now
	}
}

// sweepLocked forgets the queues that are idle.
func (ws *Windows) sweepLocked(now time.Time) {
	if ws.byQueue == nil {
		ws.byQueue = map[uint64]*window{}
	}
	if now.Sub(ws.sweptAt) < retryAfter {
		return
	}
	ws.sweptAt = now
	maps.DeleteFunc(ws.byQueue, func(_ uint64, w *window) bool {
		w.update(now)
		return w.inFlight == 0 && w.lastMiss.IsZero()
	})
}

// update ends a congestion that is over, and collects the outcomes of detached commands. A queue runs its commands in
// order, so it stops at the first that is still open.
func (w *window) update(now time.Time) {
	w.expireCongestion(now)
	for len(w.detached) > 0 {
		t := w.detached[0]
		outcome := t.outcome()
		if outcome == Open {
			return
		}
		w.detached[0] = nil
		w.detached = w.detached[1:]
		w.leave(t, outcome, now)
	}
}

func (w *window) expireCongestion(now time.Time) {
	memory := retryAfter
	if w.inFlight > 0 {
		memory = max(memory, w.maxTimeout)
	}
	if now.Sub(w.lastMiss) >= memory {
		w.congestion = congestion{}
	}
}

func (w *window) leave(t *Ticket, outcome Outcome, now time.Time) {
	w.expireCongestion(now)
	w.inFlight--
	w.lastLeft = now
	switch {
	case outcome == Completed:
		w.completed++
		t.windows.lastCompleted = now
		t.windows.spareExpiries.refund(sparePerCompletion)
		if w.size > 0 {
			w.size += windowGrowth
		}
	case outcome == Late:
		w.size = minWindow
		w.lastMiss = now
		t.windows.spareMisses.exhaust(now)
		w.recordTimeout(t, now)
	case outcome != Inconclusive && now.Sub(t.arrived) >= t.timeout:
		w.recordExpiry(t, outcome, now)
	}
}

// recordExpiry notes that a command has spent its whole timeout in the queue. The limit starts with one that arrived
// when others were already expiring, which the commands of a burst do not. A member or a cluster that has completed
// nothing meanwhile has stalled, and may well catch up, so the observation then starts again.
func (w *window) recordExpiry(t *Ticket, outcome Outcome, now time.Time) {
	switch {
	case w.size > 0:
		t.windows.prolong(w, now)
	case t.windows.spareExpiries.take(now):
		return
	default:
		w.lastMiss = now
		t.windows.spareMisses.exhaust(now)
	}
	completed := w.completed - t.completedBefore
	hasStalled := outcome == Unsent && completed == 0 || t.windows.lastCompleted.Before(t.arrived)
	if w.began.IsZero() || hasStalled {
		w.began = now
	}
	if w.size > 0 || t.arrived.After(w.began) {
		w.size = max(minWindow, float64(completed)/2)
	}
	w.recordTimeout(t, now)
}

// recordTimeout notes that a command's timeout has proved too short.
func (w *window) recordTimeout(t *Ticket, now time.Time) {
	if t.timeout >= w.maxTimeout || now.Sub(w.maxTimeoutMissed) >= w.maxTimeout {
		w.maxTimeout, w.maxTimeoutMissed = t.timeout, now
	}
}

// FollowsRejection reports whether the queue's previous command was refused. It is false for a nil ticket.
func (t *Ticket) FollowsRejection() bool { return t != nil && t.followsRefusal }

// Return ends the command. The outcome must not be Open. A nil ticket is ignored.
func (t *Ticket) Return(outcome Outcome) {
	if t == nil || t.isReturned {
		return
	}
	t.isReturned = true
	t.windows.mu.Lock()
	defer t.windows.mu.Unlock()
	t.window.leave(t, outcome, time.Now())
}

// Detach keeps a command in flight after its request has ended. Later calls of Enter poll outcome, which must not
// block, and must not return Open forever. A nil ticket is ignored.
func (t *Ticket) Detach(outcome func() Outcome) {
	if t == nil || t.isReturned {
		return
	}
	t.isReturned = true
	t.outcome = outcome
	t.windows.mu.Lock()
	defer t.windows.mu.Unlock()
	t.window.detached = append(t.window.detached, t)
}
