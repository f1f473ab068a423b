// Package loglimit keeps logs readable: it limits how often a repeated event is logged.
//
// Only Log logs, and reads a clock.
package loglimit

import (
	"sync"
	"time"
)

// Limiter decides when to log an event about a subject again.
type Limiter struct {
	Every time.Duration // minimum time between two messages about a subject
	// Max limits the number of remembered subjects, because strangers may choose their
	// names. All subjects beyond it share one entry.
	Max int

	mu   sync.Mutex
	said map[string]*said
}

type said struct {
	at         time.Time
	suppressed int
}

// others is the shared subject for those beyond Max.
const others = "others"

// Due reports whether to log about subject now, and how many messages were suppressed since
// the last time.
func (l *Limiter) Due(subject string, now time.Time) (suppressed int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.said[subject]
	if s == nil && len(l.said) >= l.Max {
		for name, old := range l.said {
			if now.Sub(old.at) >= l.Every {
				delete(l.said, name)
			}
		}
		if len(l.said) >= l.Max {
			subject = others
			s = l.said[subject]
		}
	}
	switch {
	case s == nil:
		if l.said == nil {
			l.said = map[string]*said{}
		}
		l.said[subject] = &said{at: now}
		return 0, true
	case now.Sub(s.at) < l.Every:
		s.suppressed++
		return 0, false
	}
	suppressed = s.suppressed
	s.at, s.suppressed = now, 0
	return suppressed, true
}

// Log logs a message about subject now if that is due, with how many were suppressed, if any.
func (l *Limiter) Log(log func(msg string, args ...any), subject, msg string, args ...any) {
	suppressed, ok := l.Due(subject, time.Now())
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	if ok {
		log(msg, args...)
	}
}
