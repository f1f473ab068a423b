package jobs

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// rateLimiter admits requests in order. A request of any size may start once the previous one's size divided by the
// rate has elapsed. The first request never waits, so a job with a low rate progresses even if leaders change often.
type rateLimiter struct {
	agenda         *plan.Agenda
	bytesPerSecond func() int64 // 0 means unlimited; it may change at any time

	lastAt    time.Time
	lastBytes int64
	waiting   []*admission
	timer     *plan.Task // runs while requests are waiting
}

// admission is a request that waits for a rateLimiter.
type admission struct {
	task    *plan.Task
	bytes   int64
	granted plan.Mailbox[struct{}]
}

// wait returns when a request may start. One of 0 bytes never waits.
func (l *rateLimiter) wait(t *plan.Task, bytes int64) {
	if bytes == 0 {
		return
	}
	request := &admission{task: t, bytes: bytes}
	l.waiting = append(l.waiting, request)
	l.admitDue()
	if len(l.waiting) > 0 && !l.timer.Running() {
		l.timer = l.agenda.Go(l.admitRest)
	}
	request.granted.Receive(t)
}

// admitDue admits the requests that may start now, and drops those whose task has been stopped.
func (l *rateLimiter) admitDue() {
	for len(l.waiting) > 0 {
		next := l.waiting[0]
		if next.task.Running() && l.delay() > 0 {
			return
		}
		l.waiting = slices.Delete(l.waiting, 0, 1)
		if next.task.Running() {
			l.lastAt = l.agenda.Now()
			l.lastBytes = next.bytes
			next.granted.HandOver(struct{}{}) // The caller's own request must not overtake it.
		}
	}
}

// admitRest admits the waiting requests as they become due.
func (l *rateLimiter) admitRest(t *plan.Task) {
	for len(l.waiting) > 0 {
		t.Sleep(l.delay())
		l.admitDue()
	}
}

// delay returns how long the next request must wait, but at most pollInterval, because the limit may change.
func (l *rateLimiter) delay() time.Duration {
	limit := l.bytesPerSecond()
	if limit <= 0 || l.lastBytes == 0 {
		return 0
	}
	seconds := float64(l.lastBytes)/float64(limit) - l.agenda.Since(l.lastAt).Seconds()
	if seconds <= 0 {
		return 0
	}
	return max(time.Duration(min(seconds, pollInterval.Seconds())*float64(time.Second)), time.Microsecond)
}

// LMCache fails a whole P2P load after --p2p-load-timeout, which is 30 s by default. Requests therefore start small
// and follow the measured rate.
const (
	firstRequestBytes = 128 << 20
	// minMeasuredRequestBytes keeps a high latency, as opposed to a slow link, from shrinking requests further.
	minMeasuredRequestBytes = 32 << 20
	// requestDuration is how long a request should take.
	requestDuration = 4 * time.Second
	// slowFailure is the duration from which an incomplete prefetch is taken for a missed deadline.
	slowFailure = 2 * time.Second
	// successesBeforeGrowth is how many requests must succeed after a slow failure before they may grow again.
	successesBeforeGrowth = 16
)

// requestSizer chooses the size of prefetch requests, for each target. The zero value is ready for use.
type requestSizer struct {
	targets map[uint64]*requestSize // by registration ID
	// latest is the size after the latest success. A new target starts with it, because all share the source's link.
	latest int64
}

type requestSize struct {
	bytes int64
	hold  int // the number of successes that must precede growth
}

func (s *requestSizer) of(target uint64) *requestSize {
	if s.targets == nil {
		s.targets = map[uint64]*requestSize{}
	}
	if s.targets[target] == nil {
		s.targets[target] = &requestSize{bytes: cmp.Or(s.latest, firstRequestBytes)}
	}
	return s.targets[target]
}

// size returns the most bytes that a request to a target should load.
func (s *requestSizer) size(target uint64) int64 { return s.of(target).bytes }

// succeeded adjusts the size to the rate of a request. The size grows to at most twice what has been tried.
func (s *requestSizer) succeeded(target uint64, bytes int64, took time.Duration) {
	if bytes == 0 {
		return
	}
	size := s.of(target)
	fitting := int64(min(float64(bytes)*requestDuration.Seconds()/max(took.Seconds(), 0.001), 2*float64(bytes)))
	switch {
	case took > requestDuration:
		size.bytes = min(size.bytes, max(fitting, minMeasuredRequestBytes))
	case size.hold > 0:
		size.hold--
	default:
		size.bytes = max(size.bytes, fitting)
	}
	s.latest = size.bytes
}

// failed halves the size after a request that took too long.
func (s *requestSizer) failed(target uint64, bytes int64) {
	if size := s.of(target); bytes > 0 {
		size.bytes = min(size.bytes, max(bytes/2, 1))
		size.hold = successesBeforeGrowth
	}
}
