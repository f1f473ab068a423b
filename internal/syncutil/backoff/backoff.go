// Package backoff provides exponential backoff, and a sleep that a context can interrupt.
package backoff

import (
	"context"
	"iter"
	"math/rand/v2"
	"time"
)

// Sleep sleeps for d or until ctx ends. It returns false if ctx has ended.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return ctx.Err() == nil
	}
}

// Attempts yields attempt numbers, starting at 1, until ctx ends. It sleeps between attempts, with exponential backoff
// from initial to limit, and with Jitter.
func Attempts(ctx context.Context, initial, limit time.Duration) iter.Seq[int] {
	return func(yield func(int) bool) {
		delay := Exponential{Initial: initial, Max: limit}
		for attempt := 1; ctx.Err() == nil && yield(attempt); attempt++ {
			Sleep(ctx, Jitter(delay.Next()))
		}
	}
}

// Jitter returns a random duration between 0.5 and 1.5 times d, so that clients that failed together do not retry
// together. d must be positive.
func Jitter(d time.Duration) time.Duration { return d/2 + rand.N(d) }
