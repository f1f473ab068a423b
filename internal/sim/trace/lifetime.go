package trace

import (
	"math"
	"sort"
	"time"
)

// lifetime is the period of a trace in which a server was running.
type lifetime struct{ start, end time.Duration }

// findLifetimes infers the lifetime of each server from its first and last request. A server with fewer than two
// requests counts as idle for the whole trace.
func (t *Trace) findLifetimes() {
	if len(t.Servers) == 0 {
		return
	}
	t.lifetimes = make([]lifetime, len(t.Servers))
	requests := make([]int, len(t.Servers))
	for i := range t.Requests {
		r := &t.Requests[i]
		requests[r.Server]++
		if requests[r.Server] == 1 {
			t.lifetimes[r.Server].start = r.Arrival
		}
		t.lifetimes[r.Server].end = r.Arrival
	}
	for server := range t.lifetimes {
		l := &t.lifetimes[server]
		// Logs never begin or end at the same instant, and a quiet server may wait long for a request.
		tolerance := t.Duration()
		if requests[server] > 1 {
			meanGap := (l.end - l.start) / time.Duration(requests[server]-1)
			tolerance = max(t.Duration()/20, 5*meanGap)
		}
		if l.start <= tolerance {
			l.start = 0
		}
		if t.Duration()-l.end <= tolerance {
			l.end = t.Duration()
		}
	}
}

// ConcurrentServers returns the mean number of servers that were running when a request arrived, or 0 for a request
// trace. It is less than len(t.Servers) if servers were replaced, added or removed. The peak would be misleading,
// because a rollout starts new servers before it stops the old ones.
func (t *Trace) ConcurrentServers() int {
	var sum float64
	for _, l := range t.lifetimes {
		first := sort.Search(len(t.Requests), func(i int) bool { return t.Requests[i].Arrival >= l.start })
		end := sort.Search(len(t.Requests), func(i int) bool { return t.Requests[i].Arrival > l.end })
		sum += float64(end - first)
	}
	return int(math.Round(sum / float64(len(t.Requests))))
}
