package agent

import (
	"errors"
	"sync/atomic"
	"time"
)

// gracePeriod is how long a scan may fail or hang before the agent says so. Until then, its server may be starting.
const gracePeriod = time.Minute

// failure is an error that persists across attempts. The zero value means that the latest attempt has succeeded.
type failure struct {
	err    error
	since  time.Time
	logged bool
}

// isLasting reports whether an attempt has failed after the grace period.
func (f failure) isLasting() bool { return f.logged }

// recordFailure adds a failed attempt to f, and logs a warning the first time that the failure outlasts the grace
// period. The cluster itself reports a server that is not registered.
func (a *Agent) recordFailure(f *failure, err error, message string, fields ...any) {
	log := a.logger.Debug
	a.mu.Lock()
	switch {
	case errors.Is(err, errNotRegistered):
		*f = failure{}
	case f.err == nil:
		f.err, f.since = err, time.Now()
	case !f.logged && time.Since(f.since) >= gracePeriod:
		f.logged, log = true, a.logger.Warn
		fallthrough
	default:
		f.err = err
	}
	a.mu.Unlock()
	log(message, append(fields, "error", err)...)
}

// watchdog detects a scan that is blocked in the file system. A scan that makes progress polls the cluster every few
// seconds, so the watchdog measures the time since its last request.
type watchdog struct {
	scanning atomic.Bool
	// busySince is nil during a request: a slow cluster says nothing about the disk.
	busySince atomic.Pointer[time.Time]
}

func (w *watchdog) begin() {
	w.resume()
	w.scanning.Store(true)
}

func (w *watchdog) end() { w.scanning.Store(false) }

func (w *watchdog) pause() (resume func()) {
	w.busySince.Store(nil)
	return w.resume
}

func (w *watchdog) resume() { w.busySince.Store(new(time.Now())) }

// blockedFor returns how long the scan has made no progress, or 0 if none is running.
func (w *watchdog) blockedFor() time.Duration {
	if !w.scanning.Load() {
		return 0
	}
	if since := w.busySince.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// isFailingLocked reports whether the disk's scans have failed or hung for longer than the grace period.
func (d *disk) isFailingLocked() bool {
	return d.failure.isLasting() || d.watchdog.blockedFor() >= gracePeriod
}
