package loglimit

import (
	"fmt"
	"testing"
	"time"
)

// message is a call of Due, and its expected result.
type message struct {
	subject        string
	at             time.Duration // since the start of the test
	wantLogged     bool
	wantSuppressed int
}

func TestLimiter(t *testing.T) {
	l := Limiter{Interval: time.Minute, Max: 100}
	start := time.Unix(1000, 0)
	check := func(m message) {
		t.Helper()
		suppressed, logged := l.Due(m.subject, start.Add(m.at))
		if logged != m.wantLogged || suppressed != m.wantSuppressed {
			t.Errorf("Due(%q) after %v = %d, %t, want %d, %t",
				m.subject, m.at, suppressed, logged, m.wantSuppressed, m.wantLogged)
		}
	}

	// Each subject is logged once per interval, with the number of messages that were suppressed in between.
	check(message{subject: "a", at: 0, wantLogged: true})
	check(message{subject: "a", at: time.Second, wantLogged: false})
	check(message{subject: "a", at: 59 * time.Second, wantLogged: false})
	check(message{subject: "b", at: time.Second, wantLogged: true})
	check(message{subject: "a", at: 60 * time.Second, wantLogged: true, wantSuppressed: 2})
	check(message{subject: "a", at: 61 * time.Second, wantLogged: false})

	// The subjects beyond Max share one limit, until the tracked ones expire.
	for i := range 2 * l.Max {
		l.Due(fmt.Sprint(i), start)
	}
	if len(l.subjects) > l.Max+1 {
		t.Errorf("got %d tracked subjects, want at most %d and the overflow subject", len(l.subjects), l.Max)
	}
	check(message{subject: "new", at: 0, wantLogged: false})
	check(message{subject: "new", at: 2 * time.Minute, wantLogged: true})
}

// Of one message per second, the first three of each minute are logged. The last message begins a third minute, and
// reports the suppressed messages of the second.
func TestLimiter_Burst(t *testing.T) {
	l := Limiter{Interval: time.Minute, Burst: 3, Max: 1}
	var logged, suppressed int
	for second := range int64(121) {
		if n, ok := l.Due("a", time.Unix(second, 0)); ok {
			logged++
			suppressed += n
		}
	}
	if logged != 7 || suppressed != 114 {
		t.Errorf("got %d messages and a count of %d suppressed ones, want 7 and 114", logged, suppressed)
	}
}
