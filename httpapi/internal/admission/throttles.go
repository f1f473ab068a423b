package admission

import (
	"maps"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// Throttles remembers which queues were full a moment ago, and lets their commands pass only as fast as they drain. The
// zero value is ready, and safe for concurrent use.
type Throttles struct {
	mu      sync.Mutex
	byQueue map[uint64]*throttle
	sweptAt time.Time
}

// throttle is the state of a queue that is full.
type throttle struct {
	until time.Time
	next  time.Time // when the next command may pass
	// latest is from the leader's latest refusal, and rejectedSize is the size of that body.
	latest       share.Throttle
	rejectedSize int
	minSize      int  // Shorter bodies are exempt.
	hasRejected  bool // since until was set
}

// isOver reports whether the throttle has ended. One that has refused commands is loosened instead, as long as they
// keep coming, because a flood would send hundreds to the leader before the next refusal is back.
func (t *throttle) isOver(now time.Time) bool {
	if now.Before(t.until) {
		return false
	}
	return !t.hasRejected || now.Sub(t.until) >= t.latest.Duration
}

// loosen doubles the rate for another period.
func (t *throttle) loosen(now time.Time) {
	t.until = now.Add(t.latest.Duration)
	t.next = now
	t.latest.Interval /= 2
	t.hasRejected = false
}

// interval returns the time in which the queue gains room for a command.
func (t *throttle) interval(c Command) time.Duration {
	if !t.latest.IsByLength {
		return t.latest.Interval
	}
	return time.Duration(float64(t.latest.Interval) * float64(c.size) / float64(t.rejectedSize))
}

// Verdict is the result of Throttles.Check.
type Verdict int

const (
	// Unthrottled means that the command's queue is not known to be full.
	Unthrottled Verdict = iota
	// Passed means that the queue has probably gained room for the command.
	Passed
	// Rejected means that it has not.
	Rejected
)

// Record notes that the leader has refused a command. Each refusal delays the next command further, so replicas that
// feed the same queue end up sharing its room.
func (t *Throttles) Record(c Command, leader share.Throttle) {
	if c.queue == 0 || leader.Duration <= 0 {
		return
	}
	minSize := 0
	if leader.IsByLength {
		minSize = c.size - c.size/64 // Equally long prompts differ in their digits.
	}
	now := time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.sweepLocked(now)
	current := t.byQueue[c.queue]
	if current == nil || current.isOver(now) {
		current = &throttle{minSize: minSize}
		t.byQueue[c.queue] = current
	}
	leader.Duration = min(leader.Duration, share.MaxThrottle)
	delay := max(current.next.Sub(now), 0) + leader.Interval
	*current = throttle{
		until:        now.Add(leader.Duration),
		next:         now.Add(min(delay, leader.Duration)),
		latest:       leader,
		rejectedSize: c.size,
		minSize:      min(current.minSize, minSize),
	}
}

// sweepLocked forgets the throttles that have ended.
func (t *Throttles) sweepLocked(now time.Time) {
	if t.byQueue == nil {
		t.byQueue = map[uint64]*throttle{}
	}
	if now.Sub(t.sweptAt) > share.MaxThrottle {
		maps.DeleteFunc(t.byQueue, func(_ uint64, old *throttle) bool { return old.isOver(now) })
		t.sweptAt = now
	}
}

// Check decides about a command. One that has passed has taken its turn, and must not be checked again. For a refused
// one, it also returns the throttle, for the replica that has forwarded it.
func (t *Throttles) Check(c Command) (Verdict, share.Throttle) {
	now := time.Now()
	t.mu.Lock()
	defer t.mu.Unlock()
	current := t.byQueue[c.queue]
	if current == nil || current.isOver(now) || c.size < current.minSize {
		return Unthrottled, share.Throttle{}
	}
	if !now.Before(current.until) {
		current.loosen(now)
	}
	if now.Before(current.next) {
		current.hasRejected = true
		return Rejected, share.Throttle{
			Duration:   current.latest.Duration,
			Interval:   current.interval(c),
			IsByLength: current.minSize > 0,
		}
	}
	current.next = now.Add(current.interval(c))
	return Passed, share.Throttle{}
}
