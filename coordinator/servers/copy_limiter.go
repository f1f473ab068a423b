package servers

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// rateLimiter limits the combined transfer rate of all loads of a job. A request of any size may start once the
// previous request's size divided by the rate has elapsed. The first request never waits, so a job with a low rate
// makes progress even if leaders change often.
//
// Concurrency: all methods may be called from any goroutine.
type rateLimiter struct {
	// bytesPerSecond is the rate limit, or 0 for no limit. It may change at any time.
	bytesPerSecond atomic.Int64

	// mu guards lastAt and lastBytes.
	mu sync.Mutex
	// lastAt is the time at which the previous request was admitted.
	lastAt time.Time
	// lastBytes is the size of the previous request.
	lastBytes int64
}

// wait blocks until the rate limit admits a request of the given size, or until ctx ends, and returns ctx.Err(). A
// request of 0 bytes never waits.
func (l *rateLimiter) wait(ctx context.Context, bytes int64) error {
	for bytes > 0 && ctx.Err() == nil {
		delay := l.tryPass(bytes)
		if delay <= 0 {
			break
		}
		backoff.Sleep(ctx, min(delay, jobPollInterval)) // The limit may change meanwhile.
	}
	return ctx.Err()
}

// tryPass admits a request of the given size and returns 0 if the rate limit allows it now. Otherwise it records
// nothing and returns the time to wait, at most one hour.
func (l *rateLimiter) tryPass(bytes int64) (delay time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if limit := l.bytesPerSecond.Load(); limit > 0 {
		seconds := float64(l.lastBytes)/float64(limit) - time.Since(l.lastAt).Seconds()
		if seconds > 0 {
			return max(time.Duration(min(seconds, 3600)*float64(time.Second)), time.Microsecond)
		}
	}
	l.lastAt = time.Now()
	l.lastBytes = bytes
	return 0
}
