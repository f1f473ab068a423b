package lifecycle

import (
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

// This file keeps a flood from making an operator's command expire. See "Overload" in httpapi/replica/DESIGN.md.

const (
	// The service time is the median of the latest maxSamples, so a stall does not affect it. It is unknown with fewer
	// than minSamples.
	minSamples, maxSamples = 3, 9
	// minFlood is the length that a queue must have reached since it was last empty before it can count as flooded.
	minFlood = 16
)

// queues tracks the open commands that have a Job.Timeout, by member. Runner.mu guards it.
type queues map[string]*queue

// queue has a member's commands in the order in which they get their turns. The first one has its turn. A queue is
// deleted when it becomes empty.
type queue struct {
	entries   []*entry
	turnBegan time.Time
	samples   map[class]*samples
	peak      int  // the highest length
	hasMissed bool // A command has expired, or has yielded.
}

// entry is a command's place in its queue.
type entry struct {
	queue    *queue
	member   string
	class    class
	expires  time.Time
	priority priority
}

// class groups the commands that take about equally long.
type class struct {
	kind      registry.CommandKind
	hasPrompt bool
}

// samples are the latest service times of a class.
type samples struct {
	times  []time.Duration
	median time.Duration // 0 while there are too few
}

func (s *samples) add(d time.Duration) {
	if len(s.times) == maxSamples {
		s.times = slices.Delete(s.times, 0, 1)
	}
	s.times = append(s.times, d)
	if len(s.times) >= minSamples {
		var buf [maxSamples]time.Duration
		sorted := append(buf[:0], s.times...)
		slices.Sort(sorted)
		s.median = sorted[(len(sorted)-1)/2]
	}
}

// join adds a command at the end of its member's queue. The caller must call leave.
func (qs queues) join(j Job, now time.Time) *entry {
	member := j.Source.Instance
	q := qs[member]
	if q == nil {
		q = &queue{turnBegan: now, samples: map[class]*samples{}}
		qs[member] = q
	}
	e := &entry{queue: q, member: member, class: class{j.Kind, j.Tokens > 0}, expires: now.Add(j.Timeout),
		priority: j.priority()}
	q.entries = append(q.entries, e)
	q.peak = max(q.peak, len(q.entries))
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
func (qs queues) leave(e *entry, how departure, now time.Time) {
	q := e.queue
	i := slices.Index(q.entries, e)
	if i < 0 {
		return
	}
	q.entries = slices.Delete(q.entries, i, i+1)
	if len(q.entries) == 0 {
		delete(qs, e.member)
		return
	}
	q.hasMissed = q.hasMissed || how == expired
	if i > 0 {
		return
	}
	if how == served {
		if q.samples[e.class] == nil {
			q.samples[e.class] = &samples{}
		}
		q.samples[e.class].add(now.Sub(q.turnBegan))
	}
	q.turnBegan = now
}

// mustYield reports whether a command whose turn has come must give it up for one with a higher priority. In a flood,
// most commands expire, and the few that run start just before their deadlines. A clear would rarely be one of
// those. Only a command that expires earlier yields, and only in a queue whose commands cannot all run anyway.
func (e *entry) mustYield(now time.Time) bool {
	q := e.queue
	s := q.samples[e.class]
	if q.peak < minFlood || s == nil || s.median == 0 {
		return false
	}
	isFlooded := q.hasMissed
	start := now                  // of the next command, if none expired
	free := now.Add(2 * s.median) // for the next command with priority, with a margin, if only this one ran before it
	for _, other := range q.entries[slices.Index(q.entries, e):] {
		if other.priority > e.priority {
			if isFlooded && !other.expires.Before(e.expires) && free.After(other.expires) {
				return true
			}
			free = free.Add(s.median)
		} else if other.class == e.class {
			isFlooded = isFlooded || start.After(other.expires)
			start = start.Add(s.median)
		}
	}
	return false
}
