package servers

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// rateLimiter limits the bytes per second of all loads of a job. A request of any size passes as soon as
// the previous one is paid for, so that even a short term makes progress at a low rate.
//
// Concurrency: all methods may be called from any goroutine.
type rateLimiter struct {
	bytesPerSecond atomic.Int64 // 0 means unlimited

	mu        sync.Mutex
	lastAt    time.Time // when the previous request passed
	lastBytes int64     // size of the previous request
}

// wait blocks until a request may pass, or ctx ends.
func (l *rateLimiter) wait(ctx context.Context, bytes int64) error {
	for bytes > 0 && ctx.Err() == nil {
		delay := l.tryPass(bytes)
		if delay <= 0 {
			break
		}
		backoff.For(ctx, min(delay, jobPollInterval)) // The limit may change meanwhile.
	}
	return ctx.Err()
}

// tryPass lets a request pass, or returns how long it has to wait.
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
