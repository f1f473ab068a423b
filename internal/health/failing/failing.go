// Package failing finds the engines and MP servers whose commands keep being refused or keep failing. A refusal leaves
// no record in the log, so only the leader can tell.
package failing

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

const (
	// window is the number of seconds for which a command's outcome counts.
	window = 30
	// Failures are only a burst unless they span minSpan seconds, and occur in minSeconds of them.
	minSpan    = window / 2
	minSeconds = 5

	// At any rate, minStreak failures in a row are reported once they span the window.
	minStreak = 5
	// A streak is reported until its next command is overdue by streakGaps of its mean intervals, and forgotten after
	// streakMemory seconds without one.
	streakGaps   = 5
	streakMemory = 3600
)

const busyDetail = "its commands keep being refused as busy, because too many are waiting"

const busyAdvice = "send fewer commands, and check that neither it nor a destination of its moves is slow or hung; " +
	"see docs/sizing.md#commands"

// Tracker counts the recent outcomes of each member's commands. The zero value is ready for concurrent use.
type Tracker struct {
	mu      sync.Mutex
	members map[string]*history
	pruned  int64 // in Unix seconds
}

// history has a member's outcomes in each second of the window.
type history struct {
	seconds [window]second // indexed by Unix seconds modulo window
	latest  int64
	cause   string // of the latest failure
	streak  streak
}

// streak counts the failures since a member's latest success.
type streak struct {
	failed, busy int64
	first, last  int64 // in Unix seconds
}

func (s *streak) add(at int64) {
	if s.failed == 0 || at-s.last > streakMemory {
		*s = streak{first: at}
	}
	s.failed++
	s.last = at
}

func (s streak) isFailing(now int64) bool {
	span := s.last - s.first
	if s.failed < minStreak || span < window {
		return false
	}
	return now-s.last < min(max(window, streakGaps*span/(s.failed-1)), streakMemory)
}

func (h *history) isObsolete(now int64) bool {
	hasStreak := h.streak.failed > 0 && now-h.streak.last <= streakMemory
	return !isRecent(h.latest, now) && !hasStreak
}

type second struct {
	at                int64 // in Unix seconds
	succeeded, failed int32
	busy              int32 // those of the failed commands that were refused, or never got their turn
	hasRejected       bool
}

// Succeeded records a command that has succeeded.
func (t *Tracker) Succeeded(member string, now time.Time) {
	t.record(member, now, func(h *history, s *second) {
		s.succeeded++
		h.streak = streak{}
	})
}

// Failed records a command that has failed for the given cause.
func (t *Tracker) Failed(member, cause string, now time.Time) {
	t.record(member, now, func(h *history, s *second) {
		s.failed++
		h.cause = cause
		h.streak.add(s.at)
	})
}

// Expired records a command that was accepted, but did not get its turn within its deadline.
func (t *Tracker) Expired(member string, now time.Time) {
	t.record(member, now, recordBusy)
}

// Rejected records that a command was not accepted, because too many were open.
func (t *Tracker) Rejected(member string, now time.Time) {
	t.record(member, now, func(h *history, s *second) {
		recordBusy(h, s)
		s.hasRejected = true
	})
}

func recordBusy(h *history, s *second) {
	s.failed++
	s.busy++
	h.streak.add(s.at)
	h.streak.busy++
}

// Forget drops the outcomes of the members for which isStale is true. latest is the time of a member's latest outcome,
// rounded up to a second.
func (t *Tracker) Forget(isStale func(member string, latest time.Time) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.members, func(member string, h *history) bool {
		return isStale(member, time.Unix(h.latest+1, 0))
	})
}

func (t *Tracker) record(member string, now time.Time, change func(*history, *second)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := now.Unix()
	if !isRecent(t.pruned, at) {
		maps.DeleteFunc(t.members, func(_ string, h *history) bool { return h.isObsolete(at) })
		t.pruned = at
	}
	h := t.members[member]
	if h == nil {
		if t.members == nil {
			t.members = map[string]*history{}
		}
		h = &history{}
		t.members[member] = h
	}
	h.latest = at
	s := h.slot(at)
	if s.at != at {
		*s = second{at: at}
	}
	change(h, s)
}

func isRecent(at, now int64) bool { return now-window < at && at <= now }

func (h *history) slot(at int64) *second { return &h.seconds[uint64(at)%window] }

// Findings returns a finding of the given type for each failing member, in the order of their names. kind is the kind
// of its subject, such as problem.Engine, and commands is what to call the commands, such as "its commands".
func (t *Tracker) Findings(typ *problem.Type, kind, commands string, now time.Time) (findings []problem.Finding) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, member := range slices.Sorted(maps.Keys(t.members)) {
		h := t.members[member]
		seconds := h.sinceFirstFailure(now.Unix())
		// Each half is judged by itself, so that one burst does not decide, and a recovery soon ends the finding.
		half := len(seconds) / 2
		isMostlyFailing := !isBurst(seconds) && sum(seconds[:half]).isFailing() && sum(seconds[half:]).isFailing()
		all := sum(seconds)
		isBusy := all.isRefusing() || 2*all.busy > all.failed
		var finding problem.Finding
		switch {
		case isMostlyFailing && isBusy:
			finding = typ.New(busyDetail).WithAdvice(busyAdvice)
		case isMostlyFailing:
			finding = typ.Newf("most of %s in the last half minute have failed, the latest with %s", commands, h.cause)
		case !h.streak.isFailing(now.Unix()):
			continue
		case 2*h.streak.busy > h.streak.failed:
			finding = typ.New(busyDetail).WithAdvice(busyAdvice)
		default:
			finding = typ.Newf("%d of %s in a row have failed, the latest with %s", h.streak.failed, commands, h.cause)
		}
		findings = append(findings, finding.Of(kind, member))
	}
	return findings
}

// Refusing returns the sorted names that have had refusals in most seconds, for longer than a burst. It is for callers
// that record nothing else.
func (t *Tracker) Refusing(now time.Time) (names []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(t.members)) {
		seconds := t.members[name].sinceFirstFailure(now.Unix())
		half := len(seconds) / 2
		if !isBurst(seconds) && sum(seconds[:half]).isRefusing() && sum(seconds[half:]).isRefusing() {
			names = append(names, name)
		}
	}
	return names
}

// sinceFirstFailure returns every second from the first failure in the window until now.
func (h *history) sinceFirstFailure(now int64) (seconds []second) {
	for at := now - window + 1; at <= now; at++ {
		s := *h.slot(at)
		if s.at != at {
			s = second{at: at}
		}
		if s.failed > 0 || len(seconds) > 0 {
			seconds = append(seconds, s)
		}
	}
	return seconds
}

// isBurst reports whether the failures in the result of sinceFirstFailure are too brief or too few to report.
func isBurst(seconds []second) bool {
	var span, withFailures int
	for i, s := range seconds {
		if s.failed > 0 {
			span = i
			withFailures++
		}
	}
	return span < minSpan || withFailures < minSeconds
}

// totals are the outcomes of consecutive seconds.
type totals struct {
	succeeded, failed, busy  int
	seconds, refusingSeconds int
}

func sum(seconds []second) totals {
	t := totals{seconds: len(seconds)}
	for _, s := range seconds {
		t.succeeded += int(s.succeeded)
		t.failed += int(s.failed)
		t.busy += int(s.busy)
		if s.hasRejected {
			t.refusingSeconds++
		}
	}
	return t
}

func (t totals) isFailing() bool { return t.failed > t.succeeded || t.isRefusing() }

// isRefusing counts the seconds with refusals, because the leader sees only a sample of them: after each one, a replica
// refuses most of the member's next commands itself.
func (t totals) isRefusing() bool { return 2*t.refusingSeconds > t.seconds }
