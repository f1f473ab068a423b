package liveness

import (
	"sync"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
)

const (
	// suspectAfter is the heartbeat age above which a server is suspect. LMCache sends a heartbeat every 5 s.
	suspectAfter = 11 * time.Second
	// maxTrackedRegistrations bounds lastSeenTable between two checks, however often servers register again.
	maxTrackedRegistrations = 2 * directory.MaxServers
)

// ticks is a time or a duration in units of reportInterval.
type ticks int

func (t ticks) duration() time.Duration { return time.Duration(t) * reportInterval }

// lastSeenTable holds the time of each server's last heartbeat and last cache event. Only the leader fills it.
//
// Concurrency: any goroutine may call the methods. mu guards all fields.
type lastSeenTable struct {
	mu sync.Mutex
	// now is the table's clock. Unlike the system clock, it stops while the process is paused, so a paused leader does
	// not expire servers whose heartbeats it could not receive.
	now ticks
	// lastHeartbeat maps a registration ID to the time of its last heartbeat, or of the first check that saw it.
	lastHeartbeat map[uint64]ticks
	// streamSeenAt maps the current position of each server's event stream to the time of the first check that saw it.
	streamSeenAt map[directory.Reporter]ticks
}

// advanceClock advances the table's clock by one tick.
func (l *lastSeenTable) advanceClock() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.now++
}

// reset removes all entries, which restarts every server's timeout.
func (l *lastSeenTable) reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastHeartbeat = map[uint64]ticks{}
	l.streamSeenAt = nil
}

// recordHeartbeats records a heartbeat of each given registration, and returns the IDs of all suspect registrations.
func (l *lastSeenTable) recordHeartbeats(registrationIDs []uint64) (suspects []uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, id := range registrationIDs {
		if _, tracked := l.lastHeartbeat[id]; tracked || len(l.lastHeartbeat) < maxTrackedRegistrations {
			l.lastHeartbeat[id] = l.now
		}
	}
	for id, last := range l.lastHeartbeat {
		if (l.now - last).duration() > suspectAfter {
			suspects = append(suspects, id)
		}
	}
	return suspects
}

// heartbeatAges returns the time since the last heartbeat, by registration ID.
func (l *lastSeenTable) heartbeatAges() map[uint64]ticks {
	l.mu.Lock()
	defer l.mu.Unlock()
	ages := make(map[uint64]ticks, len(l.lastHeartbeat))
	for id, last := range l.lastHeartbeat {
		ages[id] = l.now - last
	}
	return ages
}

// check synchronizes the table with the current registrations and event streams, and returns what has timed out: the
// registered servers without a recent heartbeat or cache event, and the stalled streams of unregistered servers. The
// timeout of a registration or stream position that is new to the table starts now.
func (l *lastSeenTable) check(
	registered []directory.Server, streams []directory.Reporter, timeout time.Duration,
) (expiredServers []directory.Server, stalledStreams []directory.Reporter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	timedOut := func(lastSeen ticks) bool {
		const reportDelay = 1 // A heartbeat can wait this many ticks for the next report.
		return (l.now - lastSeen - reportDelay).duration() > timeout
	}

	streamSeenAt := map[directory.Reporter]ticks{}
	lastEvent := map[string]ticks{} // by server ID
	for _, stream := range streams {
		streamSeenAt[stream] = valueOr(l.streamSeenAt, stream, l.now)
		lastEvent[stream.Instance] = streamSeenAt[stream]
	}

	lastHeartbeat := map[uint64]ticks{}
	isRegistered := map[string]bool{} // by server ID
	for _, server := range registered {
		isRegistered[server.ID] = true
		lastHeartbeat[server.RegistrationID] = valueOr(l.lastHeartbeat, server.RegistrationID, l.now)
		if timedOut(max(lastHeartbeat[server.RegistrationID], lastEvent[server.ID])) {
			expiredServers = append(expiredServers, server)
		}
	}

	for _, stream := range streams {
		stalled := !isRegistered[stream.Instance] && timedOut(lastEvent[stream.Instance])
		if stalled && len(stalledStreams) < mpfsm.MaxExpired {
			stalledStreams = append(stalledStreams, stream)
		}
	}

	l.lastHeartbeat = lastHeartbeat
	l.streamSeenAt = streamSeenAt
	return expiredServers, stalledStreams
}

// valueOr returns the value of key in m, or fallback if m does not contain key.
func valueOr[K comparable, V any](m map[K]V, key K, fallback V) V {
	if value, ok := m[key]; ok {
		return value
	}
	return fallback
}
