// Package loopstats records the successes and failures of a periodic background loop, so that operators can see whether
// the loop is healthy. coordinator/api reports the statistics.
package loopstats

import (
	"sync"
	"time"
)

// Loop records the outcomes of the iterations of one periodic loop. It is safe for concurrent use.
type Loop struct {
	Interval time.Duration // the configured time between two iterations

	mu    sync.Mutex
	stats Stats
}

// Stats describes the iterations of a loop since the process started. A time is zero if no such iteration has occurred.
type Stats struct {
	OK, Failed uint64 // numbers of successful and failed iterations
	LastOK     time.Time
	LastFailed time.Time
	LastError  string
}

// Done records an iteration that ended at time now. The iteration failed if err is not nil.
func (l *Loop) Done(now time.Time, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.stats.Failed++
		l.stats.LastFailed = now
		l.stats.LastError = err.Error()
		return
	}
	l.stats.OK++
	l.stats.LastOK = now
}

// Stats returns a copy of the loop's statistics.
func (l *Loop) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.stats
}
