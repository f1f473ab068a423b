package share

import "time"

// MaxThrottle is the longest Throttle.Duration. Two of them fit into the Retry-After of a refusal.
const MaxThrottle = 500 * time.Millisecond

// FullError refuses a command because the open commands of its member have used up their share.
type FullError struct {
	Err      error
	Throttle Throttle
}

func (e *FullError) Error() string { return e.Err.Error() }
func (e *FullError) Unwrap() error { return e.Err }

// Throttle describes a full queue, so that a replica can refuse the commands that will not fit into it by itself.
type Throttle struct {
	// Duration is how long the description holds.
	Duration time.Duration
	// Interval is the time in which the queue gains room for the refused command.
	Interval time.Duration
	// IsByLength is true if the share of tokens is used up, so that a shorter prompt may still fit.
	IsByLength bool
}

// Queue is the open commands that a refused one would have joined.
type Queue struct {
	Commands, Tokens int64
	Ages             time.Duration // their sum
}

// ByCount returns the throttle of a queue that has too many commands.
func (q Queue) ByCount() Throttle { return q.throttle(1, q.Commands) }

// ByLength returns the throttle of a queue that has no room for a prompt.
func (q Queue) ByLength(tokens int64) Throttle {
	t := q.throttle(tokens, q.Tokens)
	t.IsByLength = true
	return t
}

// throttle returns the throttle for a command that needs a part of what the queue holds. A queue takes about twice the
// mean age of its commands to drain, so it loses at most an eighth of its length while it is throttled. The throttle is
// therefore brief after a burst, and for a fast member.
func (q Queue) throttle(needed, held int64) Throttle {
	if held == 0 || q.Ages <= 0 {
		return Throttle{}
	}
	drainTime := 2 * q.Ages / time.Duration(q.Commands)
	return Throttle{
		Duration: min(drainTime/8, MaxThrottle),
		Interval: time.Duration(float64(drainTime) * float64(min(needed, held)) / float64(held)),
	}
}
