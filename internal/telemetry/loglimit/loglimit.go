// Package loglimit rate-limits repeated log messages, so that a recurring error does not flood the log.
package loglimit

import (
	"sync"
	"time"
)

// ElectionTime is how long a write may fail before that is worth a warning. Every change of leader makes some fail.
const ElectionTime = 5 * time.Second

// Limiter allows at most one log message per subject and interval, and counts the suppressed messages. A subject is
// any string that the caller chooses, such as an error class or a client address.
//
// Concurrency: safe for concurrent use.
type Limiter struct {
	// Every is the minimum interval between two messages about the same subject.
	Every time.Duration
	// Max limits the number of tracked subjects, because untrusted clients can influence the subjects. All further
	// subjects share one rate limit.
	Max int

	mu       sync.Mutex
	subjects map[string]*subjectState
}

// subjectState is the rate limit state of one subject.
type subjectState struct {
	lastLogged time.Time
	suppressed int // number of messages suppressed since lastLogged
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
			if now.Sub(old.lastLogged) >= l.Every {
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
		l.subjects[subject] = &subjectState{lastLogged: now}
		return 0, true
	case now.Sub(s.lastLogged) < l.Every:
		s.suppressed++
		return 0, false
	}
	suppressed = s.suppressed
	*s = subjectState{lastLogged: now}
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
