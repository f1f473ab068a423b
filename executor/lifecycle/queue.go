package lifecycle

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
	"github.com/kvctrl/kvctrl/registry"
)

// A command that expires in its queue costs about as much as one that succeeds, because both are logged. This file
// predicts which commands would expire, so that they can be refused instead. See "Overload" in
// httpapi/replica/DESIGN.md.

const (
	// overloadMemory is how long a member counts as overloaded after a command has expired or was refused as late. It
	// covers several throttles, during which the leader sees few commands.
	overloadMemory = 3 * time.Second
	// idleTime is how long a queue must be empty before its past is forgotten. A throttled one may run dry briefly.
	idleTime = 250 * time.Millisecond
	// The service time is the median of the latest maxSamples, so a stall does not affect it. It is unknown with fewer
	// than minSamples, or if the latest is older than sampleMemory.
	minSamples, maxSamples = 3, 9
	sampleMemory           = time.Minute
	// minFlood is the length from which a queue can count as flooded before any of its commands has expired.
	minFlood = 16
)

// queues tracks the commands that have a Job.Timeout, by member. Runner.mu guards it.
type queues struct {
	byMember map[string]*queue
	sweptAt  time.Time
}

// queue has a member's commands in the order in which they get their turns. The first one has its turn.
type queue struct {
	entries   []*entry
	turnBegan time.Time // or when the queue became empty
	samples   map[class]*samples

	missedAt time.Time // when a command last expired, or was refused as late
	// The refusals since then have been less than overloadMemory apart. lateTimeout is the longest timeout that they
	// have shown to be too short.
	firstRefusal, lastRefusal time.Time
	lateTimeout               time.Duration
}

// entry is a command's place in its queue.
type entry struct {
	queue    *queue
	class    class
	expires  time.Time
	priority priority
}

// class groups the commands that take about equally long.
type class struct {
	kind      registry.CommandKind
	dest      string
	hasPrompt bool
}

func classOf(j Job) class { return class{j.Kind, j.Dest.Instance, j.Tokens > 0} }

// samples are the latest service times of a class.
type samples struct {
	times  []time.Duration
	median time.Duration // 0 while there are too few
	latest time.Time
}

func (s *samples) add(d time.Duration, now time.Time) {
	if len(s.times) == maxSamples {
		s.times = slices.Delete(s.times, 0, 1)
	}
	s.times = append(s.times, d)
	s.latest = now
	if len(s.times) >= minSamples {
		var buf [maxSamples]time.Duration
		sorted := append(buf[:0], s.times...)
		slices.Sort(sorted)
		s.median = sorted[(len(sorted)-1)/2]
	}
}

// of returns a member's queue.
func (qs *queues) of(member string, now time.Time) *queue {
	if now.Sub(qs.sweptAt) > sampleMemory {
		qs.sweep(now)
	}
	q := qs.byMember[member]
	if q == nil {
		q = &queue{samples: map[class]*samples{}}
		qs.byMember[member] = q
	} else if q.isIdle(now) {
		clear(q.samples)
		*q = queue{entries: q.entries, samples: q.samples}
	}
	return q
}

func (qs *queues) sweep(now time.Time) {
	qs.sweptAt = now
	maps.DeleteFunc(qs.byMember, func(_ string, q *queue) bool { return q.isIdle(now) })
	for _, q := range qs.byMember {
		maps.DeleteFunc(q.samples, func(_ class, s *samples) bool { return now.Sub(s.latest) > sampleMemory })
	}
}

func (q *queue) isIdle(now time.Time) bool {
	return len(q.entries) == 0 && now.Sub(q.turnBegan) >= idleTime
}

// join adds a command at the end. The caller must call leave.
func (q *queue) join(j Job, now time.Time) *entry {
	if len(q.entries) == 0 {
		q.turnBegan = now
	}
	e := &entry{queue: q, class: classOf(j), expires: now.Add(j.Timeout), priority: j.priority()}
	q.entries = append(q.entries, e)
	return e
}

// departure is the way in which a command leaves its queue.
type departure int

const (
	served  departure = iota // The member has responded.
	expired                  // The command did not get its turn in time.
	dropped                  // Its duration says nothing about the member's pace, as after a timeout.
)

// leave removes a command from its queue. Only the first call has an effect.
func (e *entry) leave(how departure, now time.Time) {
	q := e.queue
	i := slices.Index(q.entries, e)
	if i < 0 {
		return
	}
	q.entries = slices.Delete(q.entries, i, i+1)
	if how == expired {
		q.missedAt = now
	}
	if i > 0 {
		return
	}
	if how == served {
		if q.samples[e.class] == nil {
			q.samples[e.class] = &samples{}
		}
		q.samples[e.class].add(now.Sub(q.turnBegan), now)
	}
	q.turnBegan = now
}

// mustYield reports whether a command whose turn has come must give it up for one with a higher priority. In a flood,
// most commands expire, and the few that run start just before their deadlines. A clear would rarely be one of
// those. Only a command that expires earlier yields, and only if not all of those ahead could run anyway.
func (e *entry) mustYield(now time.Time) bool {
	q := e.queue
	s := q.samples[e.class]
	if s == nil || s.median == 0 {
		return false
	}
	isFlooded := now.Sub(q.missedAt) <= overloadMemory
	start := now                  // of the next command, if none expired
	free := now.Add(2 * s.median) // for the next command with priority, with a margin, if only this one ran before it
	for _, other := range q.entries[slices.Index(q.entries, e):] {
		if other.priority > e.priority {
			if isFlooded && !other.expires.Before(e.expires) && free.After(other.expires) {
				return true
			}
			free = free.Add(s.median)
		} else if other.class == e.class {
			isFlooded = isFlooded || start.After(other.expires) && len(q.entries) >= minFlood
			start = start.Add(s.median)
		}
	}
	return false
}

// predictWait returns how long a new command would wait, and for how many others. A command that will have expired by
// its turn takes no time, and neither does one whose service time is unknown. A command with priority must not be
// refused because of a flood, so only its own class counts.
func (q *queue) predictWait(j Job, now time.Time) (wait time.Duration, ahead int) {
	own := classOf(j)
	for i, e := range q.entries {
		s := q.samples[e.class]
		switch {
		case s == nil || s.median == 0, j.priority() != ordinary && e.class != own:
		case i == 0:
			wait = max(0, s.median-now.Sub(q.turnBegan))
		case now.Add(wait).Before(e.expires):
			wait += s.median
			ahead++
		}
	}
	return wait, ahead
}

// checkWait returns an error that wraps ErrBusy if the member's commands have been expiring, and this one would too.
//
// Once the refusals have gone on for a whole timeout, they are no burst. The queue is then kept to half of the timeout,
// which leaves room for errors in the prediction, and the error has a throttle.
func (q *queue) checkWait(j Job, now time.Time) error {
	if now.Sub(q.missedAt) > overloadMemory {
		return nil
	}
	if now.Sub(q.lastRefusal) > overloadMemory {
		q.firstRefusal, q.lastRefusal, q.lateTimeout = now, time.Time{}, 0
	}
	isSustained := j.Timeout <= q.lateTimeout && q.lastRefusal.Sub(q.firstRefusal) >= j.Timeout
	limit := j.Timeout
	if isSustained {
		limit /= 2
	}
	wait, ahead := q.predictWait(j, now)
	if wait < limit || ahead == 0 {
		return nil
	}
	q.missedAt, q.lastRefusal = now, now
	q.lateTimeout = max(q.lateTimeout, j.Timeout)
	err := fmt.Errorf("%w: those for %.256q will take about %s, which is too long for a timeout of %s",
		ErrBusy, j.Source.Instance, wait.Round(time.Millisecond), j.Timeout)
	if !isSustained {
		return err
	}
	return &share.FullError{Err: err, Throttle: share.Throttle{
		Duration:   min(wait, share.MaxThrottle),
		Interval:   wait / time.Duration(ahead+1),
		MaxTimeout: min(q.lateTimeout, 2*wait),
	}}
}
