package mpmodel

import (
	"math"
	"time"
)

// transfer is what one load reads from one peer.
type transfer struct {
	from               *Server
	locked             []*entry // the objects at the source, until their read locks are released
	startsAt, deadline time.Time
	remaining          float64   // bytes
	finishedAt         time.Time // zero while bytes remain
	cut                bool      // the source stopped at finishedAt
}

// endsAt returns when the receiver stops waiting. It is the deadline until the link has advanced past the last byte.
func (t *transfer) endsAt() time.Time {
	if t.finishedAt.IsZero() || t.finishedAt.After(t.deadline) {
		return t.deadline
	}
	return t.finishedAt
}

func (t *transfer) succeeded() bool {
	return !t.cut && !t.finishedAt.IsZero() && !t.finishedAt.After(t.deadline)
}

// link is a server's outgoing bandwidth, which its running transfers share equally.
type link struct {
	rate      float64   // bytes per second
	at        time.Time // the time up to which bytes have been sent
	transfers []*transfer
}

// advance sends bytes up to a time. It proceeds in steps during which the set of running transfers is constant.
func (l *link) advance(now time.Time) {
	for l.at.Before(now) {
		step := now.Sub(l.at)
		running := 0.0
		smallest := math.Inf(1)
		for _, t := range l.transfers {
			switch {
			case t.remaining == 0:
			case t.startsAt.After(l.at):
				step = min(step, t.startsAt.Sub(l.at))
			default:
				running++
				smallest = min(smallest, t.remaining)
			}
		}
		if running == 0 {
			l.at = l.at.Add(step)
			continue
		}
		sent := step.Seconds() * l.rate / running
		if sent >= smallest {
			sent = smallest
			step = min(step, time.Duration(smallest*running/l.rate*float64(time.Second)))
		}
		for _, t := range l.transfers {
			if t.remaining == 0 || t.startsAt.After(l.at) {
				continue
			}
			t.remaining -= sent
			if t.remaining < 0.5 { // less than a byte, from rounding
				t.remaining = 0
				t.finishedAt = l.at.Add(step)
			}
		}
		l.at = l.at.Add(step)
	}
}

// cut fails all unfinished transfers.
func (l *link) cut(now time.Time) {
	for _, t := range l.transfers {
		if t.finishedAt.IsZero() || t.finishedAt.After(now) {
			t.remaining = 0
			t.finishedAt = now
			t.cut = true
		}
	}
}
