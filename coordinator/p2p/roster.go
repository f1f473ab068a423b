package p2p

import (
	"maps"
	"slices"
	"time"
)

// strayRetention is how long a stray connection to a URL is remembered while no server has that URL.
const strayRetention = 24 * time.Hour

// UnknownIncarnation is the incarnation of a server that has not reported since its registration.
const UnknownIncarnation = -1

// Server is a registered server with P2P.
type Server struct {
	ID string
	// URL is the address for transfers, and LookupAddress the one for lookups.
	URL, LookupAddress string

	RegistrationID uint64
	RegisteredAt   time.Time
	// Incarnation identifies the server's process, or is UnknownIncarnation.
	Incarnation int64
	// Unverified is true if the registration is from a backup. The server is then not probed.
	Unverified bool
	// Again is true if the registration replaced another one with the same ID.
	Again bool
	// Drained is true if a finished drain has withdrawn the server.
	Drained bool
	// Departing is true if the server has asked to be deregistered.
	Departing bool
}

// Roster tracks the P2P servers of a fleet, and decides which of them are withdrawn. A server is withdrawn while it is
// drained, departing or seems dead, and after a restart until its peers have dropped the previous process.
//
// The zero value is ready for use. A Roster does no I/O, and one goroutine may use it at a time.
type Roster struct {
	members map[uint64]*member // by registration ID
	// latest holds the most recent member with each server ID, including those that have departed.
	latest map[string]*member
	// waiting holds the registrations that are not offered until it is known whether they continue a departed member.
	waiting Set
	// leftovers lists the processes that have ended, but that peers may still be connected to.
	leftovers []leftover
	// strays has the URLs of the processes that ended while peers may have had a stray connection to them, and when.
	strays map[string]time.Time
	// stalledUntil is the time until which peers may be busy dropping dead servers. stalledBy is the URL of the
	// dead server if there is only one.
	stalledUntil time.Time
	stalledBy    string
	// pollInterval is the longest heartbeat interval in the fleet.
	pollInterval time.Duration
}

// member is the state of one process.
type member struct {
	// Server is the latest registration with the process's ID. It may turn out to belong to another process, unless
	// its registration ID is identifiedAs.
	Server
	health

	identifiedAs uint64
	// incarnation is the last known value of Server.Incarnation.
	incarnation int64
	// restored is true if a backup has replaced the registration since the process was identified.
	restored bool
	// undecidedSince is when a registration appeared that is not identified yet, and departedAt when the member left
	// the roster. Both may be zero.
	undecidedSince, departedAt time.Time

	state state
	// settledAt is when the state connecting or dropping ends.
	settledAt time.Time
	// stray is true if a peer may have a connection to this process without using it as a peer. That happens when the
	// process connects to a new peer, and lasts while the process is withdrawn. The peer closes such a connection only
	// if it adds the server and drops it again.
	stray bool
	// inheritsStray is true if an earlier process with this URL may have left such a connection. The server is then
	// withdrawn once more after all peers have added it.
	inheritsStray bool
}

// Observe updates the roster about once per second. ages has the leader's heartbeat ages by registration ID, and is nil
// if there is no leader. Observe returns the registrations to probe. Pass the result for each to RecordProbe.
func (r *Roster) Observe(servers []Server, ages map[uint64]time.Duration, now time.Time) (probe []uint64) {
	ended := r.members
	r.members = make(map[uint64]*member, len(servers))
	r.waiting = Set{}
	r.pollInterval = defaultInterval
	var joined []*member
	for _, server := range servers {
		m, isNew := r.memberFor(server, ended, now)
		if m == nil {
			r.waiting[server.RegistrationID] = true
			continue
		}
		if isNew {
			joined = append(joined, m)
		}
		r.members[server.RegistrationID] = m
		if m.isIdentified() {
			if age, known := ages[server.RegistrationID]; known {
				m.observeAge(age, now)
			}
			if m.startProbe(now) {
				probe = append(probe, server.RegistrationID)
			}
		}
		r.pollInterval = max(r.pollInterval, m.interval())
	}
	r.retire(ended, now)
	r.admit(joined, now)
	return probe
}

// isIdentified reports whether the member's registration is known to be that of its process.
func (m *member) isIdentified() bool { return m.RegistrationID == m.identifiedAs && !m.Unverified }

// memberFor returns the member that a registration belongs to, or nil if it has to wait. A member that continues is
// removed from ended.
func (r *Roster) memberFor(s Server, ended map[uint64]*member, now time.Time) (m *member, isNew bool) {
	m = r.latest[s.ID]
	relation := newProcess
	if m != nil {
		relation = m.succeededBy(s, now)
	}
	switch {
	case relation == newProcess:
		m = &member{incarnation: UnknownIncarnation}
		m.identify(s)
		return m, true
	case m.departedAt.IsZero():
		delete(ended, m.RegistrationID)
	case relation == undecided:
		return nil, false
	default:
		delete(r.strays, m.URL) // The member still has that mark itself.
	}
	m.Server = s
	if relation == sameProcess {
		m.identify(s)
	}
	return m, false
}

// retire records what the members that have ended leave behind.
func (r *Roster) retire(ended map[uint64]*member, now time.Time) {
	if r.latest == nil {
		r.latest = map[string]*member{}
		r.strays = map[string]time.Time{}
	}
	for _, m := range ended {
		m.departedAt = now
		if m.state != dropped {
			until := r.nextPoll(m.URL, now).Add(r.absenceTime())
			r.leftovers = append(r.leftovers, leftover{Server: m.Server, until: until, of: m})
		}
		if m.stray || m.inheritsStray {
			r.strays[m.URL] = now
		}
	}
	maps.DeleteFunc(r.strays, func(_ string, since time.Time) bool { return now.Sub(since) > strayRetention })
	maps.DeleteFunc(r.latest, func(_ string, m *member) bool {
		return !m.departedAt.IsZero() && now.Sub(m.departedAt) > departedRetention
	})
}

// admit initializes the new members.
func (r *Roster) admit(joined []*member, now time.Time) {
	for _, m := range joined {
		old := r.latest[m.ID]
		r.latest[m.ID] = m
		_, m.inheritsStray = r.strays[m.URL]
		delete(r.strays, m.URL)
		if old != nil {
			m.gaps = old.gaps
		}
		if now.Sub(m.RegisteredAt) > r.absenceTime() {
			// This replica is catching up with its log. The peers have learned of the server from the others.
			r.leftovers = slices.DeleteFunc(r.leftovers, func(l leftover) bool { return l.URL == m.URL })
			m.state = connected
			m.inheritsStray = false
			continue
		}
		m.stray = true // until it has been offered for long enough
		m.state = connecting
		m.settledAt = now.Add(r.settleTime())
		switch {
		case old == nil && m.Again && !m.Unverified: // This replica has started since the previous registration.
			r.leftovers = append(r.leftovers, leftover{Server: m.Server, until: m.RegisteredAt.Add(r.settleTime())})
		case old != nil && old.departedAt.Equal(now) && old.state == dropping && !old.Departing:
			// The signal continues. That of a departure starts again, because some peer has evidently missed it.
			m.state = dropping
			m.settledAt = old.settledAt
		}
	}
}

// RecordProbe records the result of a probe that Observe has asked for.
func (r *Roster) RecordProbe(registrationID uint64, result ProbeResult, now time.Time) {
	if m := r.members[registrationID]; m != nil && m.isIdentified() {
		m.finishProbe(result, now)
	}
}

// RecordHeartbeat records that this replica has received a heartbeat, which proves that the server is alive even if
// there is no leader.
func (r *Roster) RecordHeartbeat(registrationID uint64, now time.Time) {
	if m := r.members[registrationID]; m != nil && m.isIdentified() && (m.dead || m.overdue()) {
		m.dead = false
		m.observeAge(0, now)
	}
}

// RecordDropped records that all peers have confirmed that they no longer use a departing server. Its successor then
// need not wait for them.
func (r *Roster) RecordDropped(registrationID uint64) {
	if m := r.members[registrationID]; m != nil && m.isIdentified() {
		m.state = dropped
		m.Departing = true
	}
}
