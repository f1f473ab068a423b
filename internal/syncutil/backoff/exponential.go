package backoff

import "time"

// Exponential produces delays that double from Initial up to Max. It adds no jitter.
//
// Concurrency: not safe for concurrent use.
type Exponential struct {
	Initial time.Duration // the first delay
	Max     time.Duration // the upper limit of all delays

	attempts int // calls of Next since the last Reset
}

// Next returns the delay before the next attempt, and doubles the delay that the following call returns.
func (b *Exponential) Next() time.Duration {
	b.attempts++
	return b.Delay(b.attempts)
}

// Reset makes the next call of Next return Initial. Call it after a success.
func (b *Exponential) Reset() { b.attempts = 0 }

// Delay returns the delay after the given number of consecutive failures, starting with Initial for one failure.
// It is for callers that count failures themselves, and does not depend on calls of Next.
func (b Exponential) Delay(failures int) time.Duration {
	delay := b.Initial
	for ; failures > 1 && 0 < delay && delay < b.Max; failures-- {
		delay *= 2
	}
	return min(delay, b.Max)
}
