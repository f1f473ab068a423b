package registry

import (
	"cmp"
	"slices"
)

// setBackWindow is how long after the clock was set back the next liveness report arrives at the latest. Times that
// are less far ahead of a report may come from a replica whose clock is slightly fast.
const setBackWindow = 10 * second

// rewindWorkers moves the workers' times from before the clock was set back into the past, before everything that has
// happened since. It keeps the order of the registrations, which decides who owns an address. Clamping these times to
// the report's would make a dead worker look newer than its successor. The caller holds mu.
func (r *Registry) rewindWorkers(at Micros) {
	isSetBack := false
	for w := range r.workersOf("") {
		isSetBack = isSetBack || w.LastSeen.load()-at > setBackWindow
	}
	if !isSetBack {
		return
	}
	before := at - setBackWindow
	var ahead []*worker
	for w := range r.workersOf("") {
		if w.Registered-at > expiryGrace {
			ahead = append(ahead, w)
		}
		if w.LastSeen.load()-at > expiryGrace {
			w.LastSeen.store(before)
			w.LastHeartbeat = min(w.LastHeartbeat, before)
		}
	}
	slices.SortStableFunc(ahead, func(a, b *worker) int { return cmp.Compare(b.Registered, a.Registered) })
	for i, w := range ahead { // newest first
		w.Registered = before - Micros(i)
	}
}
