package backoff

import (
	"context"
	"iter"
	"time"
)

// Deprecated: Use Sleep.
func For(ctx context.Context, d time.Duration) bool { return Sleep(ctx, d) }

// Deprecated: Use Attempts.
func Between(ctx context.Context, initial, limit time.Duration) iter.Seq[int] {
	return Attempts(ctx, initial, limit)
}
