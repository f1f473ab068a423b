package p2p

import (
	"slices"
	"time"
)

const (
	// defaultInterval is LMCache's default time between two heartbeats, and between two polls. Shorter intervals are
	// treated like it.
	defaultInterval = 5 * time.Second
	// maxInterval keeps a server with erratic heartbeats from slowing down the whole fleet.
	maxInterval = 30 * time.Second
	// ageResolution is the unit of the leader's heartbeat ages.
	ageResolution = time.Second
	// probePause is the time from the end of a probe to the next one of that server.
	probePause = 2 * time.Second
)

// ProbeResult is what a probe of a server's ports has found.
type ProbeResult uint8

const (
	// Responds means that the server has passed its health check.
	Responds ProbeResult = iota
	// Unresponsive means that it has not. It may be busy, or its HTTP port may be closed to the replicas.
	Unresponsive
	// Closed means that the port for its peers does not accept connections either.
	Closed
)

// health judges whether one registration's process is dead. A late heartbeat proves little, because it may be on its
// way to a replica that is down. A failed probe proves little, because of firewalls. Death therefore takes both.
type health struct {
	// age is the time since the last heartbeat.
	age time.Duration
	// gaps holds the times between the last heartbeats, most recent first. They are 0 until two have arrived.
	gaps [3]time.Duration
	// resumedAt is the time at which the age fell after a heartbeat had been overdue.
	resumedAt time.Time

	dead      bool
	probing   bool
	nextProbe time.Time
}

// interval returns the server's usual heartbeat interval. The median ignores a single outage or failover.
func (h *health) interval() time.Duration {
	gaps := h.gaps
	slices.Sort(gaps[:])
	return min(max(gaps[1], defaultInterval), maxInterval)
}

func (h *health) overdue() bool { return h.age > h.interval() }

// observeAge records the heartbeat age that the leader has reported.
func (h *health) observeAge(age time.Duration, now time.Time) {
	if age < h.age {
		if h.overdue() {
			h.resumedAt = now
		}
		gap := h.age + ageResolution - age
		if h.gaps[0] == 0 {
			h.gaps[0] = gap // The first gap counts twice, so that it is the median.
		}
		h.gaps = [3]time.Duration{gap, h.gaps[0], h.gaps[1]}
	}
	h.age = age
	// A new leader resets all ages, so only a second heartbeat shows that the server is alive.
	if !h.overdue() && now.Add(-age).Sub(h.resumedAt) > 3*ageResolution {
		h.dead = false
	}
}

// startProbe reports whether a probe is due. If so, the caller must pass its result to finishProbe.
func (h *health) startProbe(now time.Time) bool {
	suspect := h.dead || h.overdue()
	if !suspect || h.probing || now.Before(h.nextProbe) {
		return false
	}
	h.probing = true
	return true
}

func (h *health) finishProbe(result ProbeResult, now time.Time) {
	h.probing = false
	h.nextProbe = now.Add(probePause)
	missedTwo := h.age > 2*h.interval()+ageResolution
	switch {
	case result == Responds:
		h.dead = false
	case result == Closed && h.overdue(), missedTwo:
		h.dead = true
	}
}
