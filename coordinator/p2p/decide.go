package p2p

import (
	"maps"
	"slices"
	"time"
)

// removalTimeout is how long a server can take to drop a dead peer, while its queued lookups time out. It does not
// poll meanwhile.
const removalTimeout = 30 * time.Second

// state is what the list shows of a member, and whether its peers have followed.
// A decision to offer or withdraw the member leads to connecting or dropping, and time to connected or dropped.
type state uint8

const (
	// connecting means that the member is offered, and that some peers may not have added it yet.
	connecting state = iota
	// connected means that it is offered, and that all peers have added it.
	connected
	// dropping means that it is withdrawn, and listed with the signal that makes the peers drop it.
	dropping
	// dropped means that it is withdrawn, and that no peer uses it. The signal has ended, because the peers log an
	// error whenever they see it.
	dropped
)

func (s state) isWithdrawn() bool { return s == dropping || s == dropped }

// leftover is a process that has ended, but that peers may still be connected to.
type leftover struct {
	Server
	until time.Time
	// of is the member that has departed, or nil.
	of *member
}

// blocks reports whether peers that added a member with the leftover's URL would reuse the dead connection. That is
// not so if the member is the process itself, which has returned. Nor is it if only the lookup address has changed,
// because the peers then replace the connection by themselves.
func (l *leftover) blocks(m *member) bool {
	return l.of != m && (l.ID != m.ID || l.LookupAddress == m.LookupAddress)
}

// absenceTime is the time in which the peers drop a server that is not listed: four polls, and a margin.
func (r *Roster) absenceTime() time.Duration { return 4*r.pollInterval + r.pollInterval/2 }

// settleTime is the time in which the peers add or drop a listed server: one poll, and a spare one.
func (r *Roster) settleTime() time.Duration { return 2 * r.pollInterval }

// nextPoll returns the time from which all peers that are connected to a URL are expected to poll.
func (r *Roster) nextPoll(url string, now time.Time) time.Time {
	if now.Before(r.stalledUntil) && url != r.stalledBy {
		return r.stalledUntil
	}
	return now
}

// Decide advances the state of every member. It returns the servers that are withdrawn for another reason than a drain,
// and those of all withdrawn servers that are to be listed with the signal to drop them.
func (r *Roster) Decide(now time.Time) (withdrawn, signaled Set) {
	for _, m := range r.members {
		r.settle(m, now)
	}
	leftovers := r.currentLeftovers(now)

	withdrawn = Set{}
	signaled = Set{}
	maps.Copy(withdrawn, r.waiting)
	var died []*member
	for registrationID, m := range r.members {
		blocked := slices.ContainsFunc(leftovers[m.URL], func(l *leftover) bool { return l.blocks(m) })
		unusable := blocked || m.dead || m.Departing
		if changed := r.setWithdrawn(m, unusable || m.Drained, now); changed && m.dead {
			died = append(died, m)
		}
		m.shortenLeftovers(leftovers[m.URL])
		if unusable {
			withdrawn[registrationID] = true
		}
		if m.state == dropping {
			signaled[registrationID] = true
		}
	}

	r.markStrays()
	for _, m := range died {
		r.expectStall(m.URL, now)
	}
	return withdrawn, signaled
}

// settle ends the state connecting or dropping once the peers have had time to follow.
func (r *Roster) settle(m *member, now time.Time) {
	if now.Before(m.settledAt) {
		return
	}
	if m.state.isWithdrawn() {
		m.state = dropped
		return
	}
	if m.inheritsStray { // Now that all peers have added the server, dropping it closes the stray connections.
		until := r.nextPoll(m.URL, now).Add(r.settleTime())
		r.leftovers = append(r.leftovers, leftover{Server: m.Server, until: until})
	}
	m.state = connected
	m.stray = false
	m.inheritsStray = false
}

// currentLeftovers removes the leftovers that all peers have dropped, and returns the others by URL.
func (r *Roster) currentLeftovers(now time.Time) map[string][]*leftover {
	r.leftovers = slices.DeleteFunc(r.leftovers, func(l leftover) bool { return !now.Before(l.until) })
	byURL := map[string][]*leftover{}
	for i := range r.leftovers {
		l := &r.leftovers[i]
		byURL[l.URL] = append(byURL[l.URL], l)
	}
	return byURL
}

// setWithdrawn withdraws or offers a member, and reports whether that is a change.
func (r *Roster) setWithdrawn(m *member, withdraw bool, now time.Time) (changed bool) {
	if withdraw == m.state.isWithdrawn() {
		return false
	}
	m.state = connecting
	m.settledAt = r.nextPoll(m.URL, now).Add(r.settleTime())
	if withdraw {
		m.state = dropping
	}
	return true
}

// shortenLeftovers ends the member's earlier processes when it has settled. The peers know them by the same ID, and
// therefore drop them as soon as its entry changes.
func (m *member) shortenLeftovers(leftovers []*leftover) {
	for _, l := range leftovers {
		if l.ID == m.ID && l.of != m && m.settledAt.Before(l.until) {
			l.until = m.settledAt
		}
	}
}

// markStrays records that every member may be opening a connection, as long as any member is connecting.
func (r *Roster) markStrays() {
	anyConnecting := false
	for _, m := range r.members {
		anyConnecting = anyConnecting || m.state == connecting
	}
	for _, m := range r.members {
		m.stray = m.stray || anyConnecting
	}
}

// expectStall records that the peers are about to drop a dead server, and will not poll meanwhile.
func (r *Roster) expectStall(url string, now time.Time) {
	if now.Before(r.stalledUntil) && url != r.stalledBy {
		url = ""
	}
	r.stalledUntil = now.Add(removalTimeout)
	r.stalledBy = url
}
