package directory

import "slices"

// Write tickets order the writes that replace a value, such as a quota or a registration, without using a clock.
//
// A proposer first commits an entry that issues a ticket. It then commits the write, which names that ticket. Ticket
// numbers increase in log order, so a write that starts after another write has timed out has the higher number. A
// write has no effect if a write with a higher number has already changed the same value.

// MaxTickets is the number of tickets that the state keeps. Issuing one more ticket expires the oldest. All
// replicas must use the same value.
const MaxTickets = 8192

// WriteTarget identifies the value that a write replaces. It is a hash, so that all tickets have the same size.
type WriteTarget [16]byte

// WriteOutcome says what happened to the write that used a ticket.
type WriteOutcome uint8

// The outcomes of a write. The numbers are stored in snapshots.
const (
	// WritePending means that no write has used the ticket yet.
	WritePending WriteOutcome = 0
	// WriteApplied means that the write took effect. It supersedes writes to the same target with older tickets.
	WriteApplied WriteOutcome = 1
	// WriteRejected means that the write changed nothing, for example because of a limit. Its result has the reason.
	WriteRejected WriteOutcome = 2
	// WriteSuperseded means that a write with a newer ticket had already changed the target.
	WriteSuperseded WriteOutcome = 3
	// WriteConflict means that an assumption of the write no longer held. The proposer may retry with a new ticket.
	WriteConflict WriteOutcome = 4
)

// Ticket is the permission for one write, and the record of that write's outcome.
type Ticket struct {
	// ID is a random number that the proposer chose. It makes issuing the ticket idempotent.
	ID uint64
	// ChunkSizeUnset is true if the fleet had no chunk size when the ticket was issued.
	ChunkSizeUnset bool

	// Outcome is WritePending until a write uses the ticket. The fields below are zero until then.
	Outcome WriteOutcome
	// Target is the value that the write replaces.
	Target WriteTarget
	// Removal is true if the write removes its target.
	Removal bool
	// Result is the encoded result of the write. A duplicate of the write returns the same result.
	Result string
}

// Tickets holds the most recently issued write tickets, which order writes like fencing tokens.
type Tickets struct {
	// Expired is the number of expired tickets. Recent[i] has the ticket number Expired+i.
	Expired uint64
	// Recent holds up to MaxTickets tickets, the oldest first.
	Recent []Ticket
}

// IssueTicket issues a write ticket and returns its number. It is idempotent: an id that already has a ticket gets the
// number of that ticket.
func (d *Directory) IssueTicket(id uint64) (number uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	tickets := &d.tickets
	for i := range tickets.Recent {
		if tickets.Recent[i].ID == id {
			return tickets.Expired + uint64(i)
		}
	}
	if len(tickets.Recent) >= MaxTickets {
		tickets.Recent = tickets.Recent[1:]
		tickets.Expired++
	}
	tickets.Recent = append(tickets.Recent, Ticket{ID: id, ChunkSizeUnset: d.chunkSize == 0})
	return tickets.Expired + uint64(len(tickets.Recent)-1)
}

// Ticket returns the ticket with this number and ID. ok is false if the ticket has expired or was revoked by a restore.
func (d *Directory) Ticket(number, id uint64) (ticket Ticket, ok bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if number < d.tickets.Expired {
		return Ticket{}, false
	}
	i := number - d.tickets.Expired
	if i >= uint64(len(d.tickets.Recent)) || d.tickets.Recent[i].ID != id {
		return Ticket{}, false
	}
	return d.tickets.Recent[i], true
}

// UseTicket replaces the ticket with this number by used, which holds the outcome of a write. The ticket must exist, as
// checked by Directory.Ticket.
func (d *Directory) UseTicket(number uint64, used Ticket) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.tickets.Recent[number-d.tickets.Expired] = used
}

// Superseded reports whether a write whose ticket number is at least from has changed the target. A removal is not
// superseded by another removal, because it cannot undo that removal, and it may remove more.
func (d *Directory) Superseded(from uint64, target WriteTarget, removal bool) bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	tickets := &d.tickets
	first := min(max(from, tickets.Expired)-tickets.Expired, uint64(len(tickets.Recent)))
	return slices.ContainsFunc(tickets.Recent[first:], func(newer Ticket) bool {
		return newer.Outcome == WriteApplied && newer.Target == target && !(removal && newer.Removal)
	})
}

// RevokeTickets expires all tickets, so that a write that began before a restore cannot change the restored state.
func (d *Directory) RevokeTickets() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.tickets = Tickets{}
}
