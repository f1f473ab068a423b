package cluster

import (
	"slices"
	"sync"
	"time"
)

// maxLoggedElections is far more than it takes to call a leader unstable.
const maxLoggedElections = 256

// electionLog holds the times at which this process has learned of a newly elected leader. It is safe for concurrent
// use.
type electionLog struct {
	mu    sync.Mutex
	term  uint64      // of the latest leader
	times []time.Time // oldest first
}

// record notes the term of the current leader. The first leader of a process, and one that is heard again after an
// interruption, are no elections.
func (l *electionLog) record(term uint64, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.term != 0 && term > l.term {
		l.times = append(l.times[max(len(l.times)+1-maxLoggedElections, 0):], now)
	}
	l.term = term
}

func (l *electionLog) list() []time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.times)
}
