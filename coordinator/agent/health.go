package agent

import (
	"errors"
	"sync/atomic"
	"time"
)

// gracePeriod is how long a scan may fail or hang before it is reported. Until then, the server may be starting.
const gracePeriod = time.Minute

// failure is an error that persists across attempts. The zero value means that the latest attempt has succeeded.
type failure struct {
	err   error
	since time.Time
	// isLasting is true once an attempt has failed after the grace period.
	isLasting bool
}

// recordFailure adds a failed attempt to f, and logs a warning the first time that the failure outlasts the grace
// period. The cluster itself reports a server that is not registered.
func (a *Agent) recordFailure(f *failure, err error, message string, fields ...any) {
	log := a.logger.Debug
	a.mu.Lock()
	switch {
	case errors.Is(err, errNotRegistered):
		*f = failure{}
	case f.err == nil:
		f.err = err
		f.since = time.Now()
	case !f.isLasting && time.Since(f.since) >= gracePeriod:
		f.isLasting = true
		log = a.logger.Warn
		fallthrough
	default:
		f.err = err
	}
	a.mu.Unlock()
	log(message, append(fields, "error", err)...)
}

// watchdog detects a scan that is blocked in the file system. A scan that makes progress polls the cluster every few
// seconds, so the watchdog measures the time since its last request. Only isBlocked is safe for concurrent use.
type watchdog struct {
	timer     *time.Timer // nil between scans
	isPaused  bool
	isBlocked atomic.Bool
}

// begin starts watching a scan. onBlocked is called whenever it has made no progress for the grace period.
func (w *watchdog) begin(onBlocked func()) {
	w.timer = time.AfterFunc(gracePeriod, func() {
		w.isBlocked.Store(true)
		onBlocked()
	})
}

func (w *watchdog) end() {
	w.pause()
	w.timer = nil
	w.isPaused = false
}

// pause stops the watchdog during a request, because a slow cluster says nothing about the disk. Pauses can nest,
// as when a scan polls for purges while it downloads the index.
func (w *watchdog) pause() (resume func()) {
	if w.timer == nil || w.isPaused {
		return func() {}
	}
	w.timer.Stop()
	w.isPaused = true
	w.isBlocked.Store(false)
	return func() {
		w.isPaused = false
		w.timer.Reset(gracePeriod)
	}
}

// troubleLocked says why the disk's scans have failed or hung for longer than the grace period, or returns "".
func (d *disk) troubleLocked() string {
	switch {
	case d.watchdog.isBlocked.Load():
		return d.basePath + " does not respond"
	case d.failure.isLasting:
		return d.failure.err.Error()
	}
	return ""
}
