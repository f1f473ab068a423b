// Package loopstats counts the passes of a loop that runs at intervals, so that operators see
// whether it does.
//
// Callers: the loops count; coordinator/api shows.
package loopstats

import (
	"sync"
	"time"
)

// Loop counts the passes of one loop. Any goroutine may call its methods.
type Loop struct {
	Interval time.Duration

	mu    sync.Mutex
	stats Stats
}

// Stats are what has happened since the start. Times are zero if there was no such pass.
type Stats struct {
	OK, Failed uint64
	LastOK     time.Time
	LastFailed time.Time
	LastError  string
}

// Done counts a pass that has ended now.
func (l *Loop) Done(now time.Time, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.stats.Failed++
		l.stats.LastFailed, l.stats.LastError = now, err.Error()
		return
	}
	l.stats.OK++
	l.stats.LastOK = now
}

// Stats returns the current ones.
func (l *Loop) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.stats
}
