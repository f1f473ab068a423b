package replay

import (
	"context"
	"sync"
	"time"
)

// Clock keeps the trace time, which usually passes faster than real time. The simulated MP servers use the same clock.
//
// Concurrency: all methods may be called from any goroutine.
type Clock struct {
	replaySpeed float64 // as a multiple of real time

	mu           sync.Mutex
	speed        float64       // replaySpeed, or at most 1 in real time
	speedChanged chan struct{} // closed and replaced when speed changes
	// The trace time was baseTraceTime at the real time baseRealTime. Only differences of trace times are meaningful.
	baseTraceTime, baseRealTime time.Time
}

// NewClock returns a running clock. speed is a multiple of real time.
func NewClock(speed float64) *Clock {
	return &Clock{replaySpeed: speed, speed: speed, baseRealTime: time.Now(), speedChanged: make(chan struct{})}
}

// SetRealTime slows the clock down to real time, or returns it to the replay speed.
func (c *Clock) SetRealTime(on bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setLocked(c.nowLocked())
	c.speed = c.replaySpeed
	if on {
		c.speed = min(1, c.replaySpeed)
	}
	close(c.speedChanged)
	c.speedChanged = make(chan struct{})
}

func (c *Clock) setLocked(traceTime time.Time) {
	c.baseTraceTime = traceTime
	c.baseRealTime = time.Now()
}

func (c *Clock) nowLocked() time.Time {
	return c.baseTraceTime.Add(time.Duration(float64(time.Since(c.baseRealTime)) * c.speed))
}

// Now returns the trace time.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nowLocked()
}

// For waits for a duration of trace time. It returns false if ctx has ended.
func (c *Clock) For(ctx context.Context, d time.Duration) bool { return c.Until(ctx, c.Now().Add(d)) }

// WaitOrRewind is like Until, but sets the clock back if the time has already passed. The replay uses it, because on a
// busy machine the clock would otherwise run ahead of the requests and leave a drain less time than intended.
func (c *Clock) WaitOrRewind(ctx context.Context, traceTime time.Time) bool {
	c.mu.Lock()
	if c.nowLocked().After(traceTime) {
		c.setLocked(traceTime)
	}
	c.mu.Unlock()
	return c.Until(ctx, traceTime)
}

// Until waits for a trace time. It returns false if ctx has ended.
func (c *Clock) Until(ctx context.Context, traceTime time.Time) bool {
	for {
		c.mu.Lock()
		remaining := time.Duration(float64(traceTime.Sub(c.nowLocked())) / c.speed)
		speedChanged := c.speedChanged
		c.mu.Unlock()
		if remaining <= 0 {
			return ctx.Err() == nil
		}
		select {
		case <-ctx.Done():
			return false
		case <-speedChanged:
		case <-time.After(remaining):
		}
	}
}
