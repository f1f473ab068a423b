package p2p

import "time"

// A new registration does not mean a new process. A running server also registers again after a restore from a backup,
// after it has expired, and when the response to its registration was lost. Its peers' connections are intact then, so
// withdrawing it would only interrupt them.

const (
	// identifyTimeout is how long a new registration may take to reveal its process. LMCache reports its capacities
	// with the next flush of its events.
	identifyTimeout = 3 * time.Second
	// departedRetention is how long a registration that has ended can be continued by the same process. By then, its
	// peers have dropped it.
	departedRetention = 5 * time.Minute
)

// succession is the relation between a registration and the previous one with its ID.
type succession uint8

const (
	undecided succession = iota
	sameProcess
	newProcess
)

// succeededBy compares a member with the server that is now registered with its ID. Without evidence, it assumes a
// restart: a needless withdrawal lasts seconds, whereas a missed restart breaks the connections permanently.
func (m *member) succeededBy(s Server, now time.Time) succession {
	switch {
	case s.URL != m.URL, s.LookupAddress != m.LookupAddress:
		return newProcess
	case m.Departing && m.state == dropped && s.RegistrationID != m.identifiedAs:
		return newProcess // No peer is connected, so there is no need to wait for proof.
	case s.Unverified:
		m.restored = true
		return undecided
	case s.Incarnation != m.incarnation && s.Incarnation != UnknownIncarnation && m.incarnation != UnknownIncarnation:
		return newProcess
	case s.RegistrationID == m.identifiedAs:
		return sameProcess
	case s.Incarnation == m.incarnation && s.Incarnation != UnknownIncarnation:
		return sameProcess
	case m.restored && !m.dead: // A restore makes the whole fleet register again.
		return sameProcess
	case m.incarnation == UnknownIncarnation:
		return newProcess
	}
	if m.undecidedSince.IsZero() {
		m.undecidedSince = now
	}
	if now.Sub(m.undecidedSince) < identifyTimeout {
		return undecided
	}
	return newProcess
}

// identify records that a registration belongs to the member's process.
func (m *member) identify(s Server) {
	if s.RegistrationID != m.identifiedAs {
		m.age = 0
		m.dead = false
		m.probing = false
	}
	m.Server = s
	m.identifiedAs = s.RegistrationID
	m.restored = s.Unverified
	m.undecidedSince = time.Time{}
	m.departedAt = time.Time{}
	if s.Incarnation != UnknownIncarnation {
		m.incarnation = s.Incarnation
	}
}
