// Package backoff waits for a while, unless a context ends before.
package backoff

import (
	"context"
	"iter"
	"math/rand/v2"
	"time"
)

// For waits for d, and reports whether ctx is still alive.
func For(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return ctx.Err() == nil
	}
}

// Between yields the numbers of attempts, from 1, until ctx ends. The pauses between them double
// from first to most. Each is half as long to one and a half times as long, since many may wait for
// the same.
func Between(ctx context.Context, first, most time.Duration) iter.Seq[int] {
	return func(yield func(int) bool) {
		for n, d := 1, first; ctx.Err() == nil && yield(n); n, d = n+1, min(2*d, most) {
			For(ctx, d/2+rand.N(d))
		}
	}
}
