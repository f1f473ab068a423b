// Package loglimit rate-limits repeated log messages, so that a recurring error does not flood the log.
package loglimit

import (
	"sync"
	"time"
)

// ElectionTime is how long a write may fail before that is worth a warning. Every change of leader makes some fail.
const ElectionTime = 5 * time.Second

// Limiter limits the log messages per subject and interval, and counts the suppressed messages. A subject is any
// string that the caller chooses, such as an error class or a client address.
//
// Concurrency: safe for concurrent use.
type Limiter struct {
	// Interval is the length of an interval, which begins with its first message.
	Interval time.Duration
	// Burst is the number of messages about one subject that an interval allows. The default is 1.
	Burst int
	// Max limits the number of tracked subjects, because untrusted clients can influence the subjects. All further
	// subjects share one rate limit.
	Max int

	mu       sync.Mutex
	subjects map[string]*subjectState
}

// ForRoutineCommands returns the limiter for the messages about commands that a router may send at every request. Its
// burst leaves those of an operator or a script complete.
func ForRoutineCommands() *Limiter { return &Limiter{Interval: 10 * time.Minute, Burst: 100, Max: 64} }

// subjectState is the rate limit state of one subject.
type subjectState struct {
	began      time.Time // when the interval began
	logged     int       // number of messages logged since then
	suppressed int       // number of messages suppressed since then
}

// overflowSubject stands in for every subject that exceeds Limiter.Max.
const overflowSubject = "others"

// Due reports whether a message about subject may be logged at time now. If so, Due records the message and returns
// the number of messages that were suppressed since the previous one.
func (l *Limiter) Due(subject string, now time.Time) (suppressed int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.subjects[subject]
	if s == nil && len(l.subjects) >= l.Max {
		for name, old := range l.subjects {
			if now.Sub(old.began) >= l.Interval {
				delete(l.subjects, name)
			}
		}
		if len(l.subjects) >= l.Max {
			subject = overflowSubject
			s = l.subjects[subject]
		}
	}
	switch {
	case s == nil:
		if l.subjects == nil {
			l.subjects = map[string]*subjectState{}
		}
		l.subjects[subject] = &subjectState{began: now, logged: 1}
		return 0, true
	case now.Sub(s.began) < l.Interval && s.logged < l.Burst:
		s.logged++
		return 0, true
	case now.Sub(s.began) < l.Interval:
		s.suppressed++
		return 0, false
	}
	suppressed = s.suppressed
	*s = subjectState{began: now, logged: 1}
	return suppressed, true
}

// Log passes msg and args to log, unless the subject is rate-limited. If earlier messages were suppressed, Log appends
// their number under the key "suppressed".
func (l *Limiter) Log(log func(msg string, args ...any), subject, msg string, args ...any) {
	suppressed, ok := l.Due(subject, time.Now())
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	if ok {
		log(msg, args...)
	}
}
