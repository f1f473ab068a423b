package vanished

import (
	"cmp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

const (
	second = registry.Micros(time.Second / time.Microsecond)

	// maxOverlap is how long before a server stops its replacement may register, as in a rollout that starts the new
	// pod first.
	maxOverlap = 2 * 60 * second
	// noticeDelay is the time by which a departure is backdated, so that it precedes an arrival that the same call of
	// Ended observes.
	noticeDelay = 2 * second
	// startupSpread is the time within which servers count as having started together.
	startupSpread = 5 * second
	// rolloutGap is how long the place of a server that has deregistered is kept for its replacement. After that, the
	// server's departure counts as a scale-in.
	rolloutGap = 10 * 60 * second
)

// Member is a registered server.
type Member struct {
	ID, Address  string
	RegisteredAt registry.Micros
}

// Matcher decides which vanished servers have been replaced. Server IDs are random by default and pods change their
// addresses, so nothing links a replacement to its predecessor. The Matcher therefore counts: each server that leaves
// opens a vacancy, and each server that joins fills one. It prefers a vacancy with its own ID or address, and otherwise
// takes the most recent one. A rolling restart thus fills the vacancies that it opens, and does not hide an earlier
// crash.
//
// Only the leader has a Matcher. It does no I/O, and one goroutine may use it at a time.
type Matcher struct {
	// Delay is the longest time from a server's last heartbeat until it has a record.
	Delay time.Duration

	// members, recorded and departed are the arguments of the previous call of Ended, by server ID.
	members            map[string]Member
	recorded, departed map[string]bool
	// history holds the recent arrivals and planned departures.
	history []*movement
}

// movement is a server's arrival in the fleet, or its departure.
type movement struct {
	id, address string
	at          registry.Micros
	arrival     bool
	// mayBeBack is true for the arrival of a server that may have been in the fleet before. It replaces no other.
	mayBeBack bool
	// record is the record of a vanished server. It is nil for an arrival or a planned departure.
	record *Server
	// earliest is the time from which an arrival can fill the vacancy of this departure.
	earliest registry.Micros
	// partner is the arrival that fills this vacancy, or the reverse.
	partner *movement
}

// Ended returns the records that should be removed: those of servers that have been replaced or have exceeded
// Retention. Call it whenever the fleet has changed. It returns a record again until the record is gone.
// departed has the IDs of the servers that have left recently, also under earlier leaders.
func (m *Matcher) Ended(members []Member, records []Server, departed []string, now registry.Micros) (ended []Server) {
	m.observe(members, records, now)
	m.departed = make(map[string]bool, len(departed))
	for _, id := range departed {
		m.departed[id] = true
	}
	timeline := slices.Clone(m.history)
	for i := range records {
		timeline = append(timeline, departureOf(&records[i]))
	}
	slices.SortStableFunc(timeline, func(a, b *movement) int { return cmp.Compare(a.at, b.at) })
	for _, move := range timeline {
		move.partner = nil
	}
	pairByKey(timeline, func(move *movement) string { return move.id })
	timeline = slices.DeleteFunc(timeline, func(move *movement) bool { return move.mayBeBack })
	pairByKey(timeline, func(move *movement) string { return move.address })
	pairByTime(timeline)

	for _, move := range timeline {
		if move.record != nil && (move.partner != nil || now-move.at > registry.Micros(Retention.Microseconds())) {
			ended = append(ended, *move.record)
		}
	}
	oldest := now - rolloutGap - registry.Micros(m.Delay.Microseconds())
	m.history = slices.DeleteFunc(m.history, func(move *movement) bool {
		return move.at < oldest && (move.partner == nil || move.partner.at < oldest)
	})
	return ended
}

// observe adds the differences from the previous call to the history.
func (m *Matcher) observe(members []Member, records []Server, now registry.Micros) {
	current := make(map[string]Member, len(members))
	for _, member := range members {
		current[member.ID] = member
	}
	recorded := make(map[string]bool, len(records))
	for _, record := range records {
		recorded[record.ID] = true
	}
	// An arrival is used up once the record that it replaces is gone, unless that server has returned by itself.
	m.history = slices.DeleteFunc(m.history, func(move *movement) bool {
		if move.partner == nil || move.partner.record == nil {
			return false
		}
		_, returned := current[move.partner.id]
		return !recorded[move.partner.id] && !returned
	})

	for id, member := range m.members {
		if _, stays := current[id]; !stays && !recorded[id] {
			at := max(now-noticeDelay, member.RegisteredAt+1)
			m.history = append(m.history, &movement{id: id, address: member.Address, at: at, earliest: at - maxOverlap})
		}
	}
	// A new leader treats all servers as arrivals, unless its predecessor may have counted them for other records.
	// It cannot tell whether those with stable IDs have only restarted.
	if isFirstCall := m.members == nil; !isFirstCall || len(records) == 0 {
		for _, member := range members {
			if _, known := m.members[member.ID]; !known && !m.recorded[member.ID] {
				mayHaveRestarted := isFirstCall && !IsRandomID(member.ID)
				m.history = append(m.history, &movement{
					id: member.ID, address: member.Address, at: member.RegisteredAt, arrival: true,
					mayBeBack: m.departed[member.ID] || mayHaveRestarted,
				})
			}
		}
	}
	m.members = current
	m.recorded = recorded
}

// departureOf returns the departure of a vanished server. A server that was running beside it is no replacement, so the
// overlap is limited to a small part of its life.
func departureOf(record *Server) *movement {
	overlap := min(maxOverlap, (record.LastSeen-record.RegisteredAt)/10)
	earliest := max(record.LastSeen-overlap, record.RegisteredAt+startupSpread)
	return &movement{id: record.ID, address: record.Address, at: max(record.LastSeen, earliest), record: record,
		earliest: earliest}
}

// pair records that an arrival fills the vacancy of a departure.
func pair(arrival, departure *movement) {
	arrival.partner = departure
	departure.partner = arrival
}

// mayReplaceInAdvance reports whether an arrival can fill the vacancy of a later departure.
func mayReplaceInAdvance(arrival, departure *movement) bool {
	return arrival.id != departure.id && arrival.at >= departure.earliest
}

// pairByKey pairs the arrivals and departures that have the same key. The timeline is sorted by time.
func pairByKey(timeline []*movement, key func(*movement) string) {
	latest := map[string]*movement{}
	for _, move := range timeline {
		if move.partner != nil {
			continue
		}
		switch previous := latest[key(move)]; {
		case previous == nil || previous.partner != nil || previous.arrival == move.arrival:
			// No unpaired movement in the opposite direction precedes this one.
		case move.arrival:
			pair(move, previous)
		case mayReplaceInAdvance(previous, move):
			pair(previous, move) // The new server registered before the old registration was removed.
		}
		latest[key(move)] = move
	}
}

// pairByTime gives each remaining arrival the most recent open vacancy, or else one that opens soon afterwards. The
// timeline is sorted by time.
func pairByTime(timeline []*movement) {
	// These stacks hold the unpaired departures and arrivals, with the most recent on top.
	var vacancies, spares []*movement
	for _, move := range timeline {
		switch {
		case move.partner != nil:
		case move.arrival:
			for move.partner == nil && len(vacancies) > 0 {
				vacancy := vacancies[len(vacancies)-1]
				vacancies = vacancies[:len(vacancies)-1]
				if vacancy.record != nil || move.at-vacancy.at <= rolloutGap {
					pair(move, vacancy)
				}
			}
			if move.partner == nil {
				spares = append(spares, move)
			}
		case len(spares) > 0 && mayReplaceInAdvance(spares[len(spares)-1], move):
			pair(spares[len(spares)-1], move)
			spares = spares[:len(spares)-1]
		default:
			vacancies = append(vacancies, move)
		}
	}
}
