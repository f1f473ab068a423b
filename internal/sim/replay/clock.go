package replay

import (
	"context"
	"sync"
	"time"
)

// Clock shows the time of a trace, which passes faster than real time, or as fast while Real says so. It is also the
// clock of the simulated MP servers. All methods may be called from any goroutine.
type Clock struct {
	fast float64

	mu      sync.Mutex
	speed   float64
	at      time.Time // in the trace, at since; only differences mean something
	since   time.Time
	changed chan struct{} // closed with the speed
}

// NewClock returns a clock that runs.
func NewClock(speed float64) *Clock {
	return &Clock{fast: speed, speed: speed, since: time.Now(), changed: make(chan struct{})}
}

// Real lets the trace pass in real time, or fast again.
func (c *Clock) Real(on bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at, c.since = c.now(), time.Now()
	if c.speed = c.fast; on {
		c.speed = min(1, c.fast)
	}
	close(c.changed)
	c.changed = make(chan struct{})
}

func (c *Clock) now() time.Time {
	return c.at.Add(time.Duration(float64(time.Since(c.since)) * c.speed))
}

// Now returns the trace's time.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.now()
}

// For waits until so much of the trace has passed, and reports whether ctx is still alive.
func (c *Clock) For(ctx context.Context, d time.Duration) bool { return c.Until(ctx, c.Now().Add(d)) }

// Reach is Until for those who play the trace: if they are late, so is the clock from then on. Else a drain on a busy
// machine would have less time than it seems.
func (c *Clock) Reach(ctx context.Context, at time.Time) bool {
	c.mu.Lock()
	if c.now().After(at) {
		c.at, c.since = at, time.Now()
	}
	c.mu.Unlock()
	return c.Until(ctx, at)
}

// Until waits for a time of the trace, and reports whether ctx is still alive.
func (c *Clock) Until(ctx context.Context, at time.Time) bool {
	for {
		c.mu.Lock()
		left, changed := time.Duration(float64(at.Sub(c.now()))/c.speed), c.changed
		c.mu.Unlock()
		if left <= 0 {
			return ctx.Err() == nil
		}
		select {
		case <-ctx.Done():
			return false
		case <-changed:
		case <-time.After(left):
		}
	}
}
