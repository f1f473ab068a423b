package mpfsm

import (
	"crypto/sha256"
	"errors"
	"iter"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file has the entries and the snapshot block of write tickets. directory/tickets.go explains the protocol.

// Errors of a write that was not applied, and that the proposer may retry with a new ticket.
var (
	// ErrTicketExpired means that the state has no valid ticket for the write. If the same entry was submitted before,
	// that earlier attempt may have been applied.
	ErrTicketExpired = errors.New("the write ticket has expired")
	// ErrWriteConflict means that the state no longer matches an assumption of the write. No attempt was applied.
	ErrWriteConflict = errors.New("a concurrent write changed the state")
)

// ticketRequired is the only byte in the result of a write that has no valid ticket. No other result of a guarded or
// ticketed entry consists of this byte.
const ticketRequired = 0xff

// NeedsTicket reports whether an encoded entry overwrites a value unconditionally, so that it needs a write ticket.
func NeedsTicket(entry []byte) bool {
	oldest, ok := guardable[fsm.Type(entry[0])]
	return ok && entry[1] >= oldest
}

type issueTicket struct{ id uint64 }

// EncodeIssueTicket returns the entry that issues a write ticket. id is a random number. The entry needs format level
// 4.
func EncodeIssueTicket(id uint64) []byte { return encode(TypeIssueTicket, version3, &issueTicket{id}) }

// DecodeTicketNumber decodes the result of an entry from EncodeIssueTicket.
func DecodeTicketNumber(result any) (uint64, error) { return decodeResult(result, ticketNumber) }

func ticketNumber(f *codec.Fields, number *uint64) { f.Uint(number) }

func (e *issueTicket) fields(f *codec.Fields) {
	f.Require(f.Version >= version3, "a write ticket of version %d", f.Version)
	f.Fixed(&e.id)
}

func (e *issueTicket) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.IssueTicket(e.id), ticketNumber)
}

// ticketed wraps an overwrite with the ticket that was issued for it.
type ticketed struct {
	id, number   uint64
	innerType    fsm.Type
	innerVersion uint8
	inner        overwrite
}

// WithTicket wraps an entry for which NeedsTicket is true with the id and the number of its ticket.
func WithTicket(id, number uint64, entry []byte) []byte {
	return fsm.EncodePlane(Number, TypeTicketed, version3, func(b []byte) []byte {
		f := codec.Fields{Out: b}
		f.Fixed(&id)
		f.Uint(&number)
		return append(append(f.Out, entry[0], entry[1]), entryBody(entry)...)
	})
}

// UnwrapTicketed returns the inner entry's result, given the result of an entry from WithTicket. The error is
// ErrTicketExpired or ErrWriteConflict if the write was not applied.
//
// A superseded write counts as a success. Its ticket was issued before the newer write began to apply, so the outcome
// is the same as if it had been applied first and then overwritten.
func UnwrapTicketed(result any) (inner any, err error) {
	b, ok := result.(fsm.PlaneResult)
	switch {
	case !ok: // an error value, which the decoder of the inner result returns
		return result, nil
	case len(b) == 0:
		return nil, errors.New("bug: the result of a ticketed write is empty")
	case TicketRequired(result):
		return nil, ErrTicketExpired
	case directory.WriteOutcome(b[0]) == directory.WriteConflict:
		return nil, ErrWriteConflict
	}
	return b[1:], nil
}

// TicketRequired reports whether a guarded or ticketed entry was rejected because it has no valid ticket.
func TicketRequired(result any) bool {
	b, _ := result.(fsm.PlaneResult)
	return len(b) == 1 && b[0] == ticketRequired
}

func (e *ticketed) fields(f *codec.Fields) {
	f.Require(f.Version >= version3, "a ticketed write of version %d", f.Version)
	f.Fixed(&e.id)
	f.Uint(&e.number)
	f.Byte((*uint8)(&e.innerType))
	f.Byte(&e.innerVersion)
	if f.In != nil {
		if !NeedsTicket([]byte{byte(e.innerType), e.innerVersion}) || e.innerVersion > entryTypes[e.innerType].newest {
			f.In.FailNewer("a ticketed write of type %d, version %d", e.innerType, e.innerVersion)
			return
		}
		e.inner = entryTypes[e.innerType].empty().(overwrite)
	}
	f.Version = int(e.innerVersion)
	e.inner.fields(f)
}

func (e *ticketed) apply(d *directory.Directory) fsm.PlaneResult {
	ticket, ok := d.Ticket(e.number, e.id)
	if !ok {
		return fsm.PlaneResult{ticketRequired}
	}
	if ticket.Outcome == directory.WritePending {
		ticket.Target = e.inner.target()
		ticket.Removal = e.inner.removal()
		outcome, out := e.execute(d, ticket)
		ticket.Outcome = outcome
		ticket.Result = string(out)
		d.UseTicket(e.number, ticket)
	}
	return append(fsm.PlaneResult{byte(ticket.Outcome)}, ticket.Result...)
}

// execute applies the inner entry for the first time, unless a newer write has made it obsolete.
func (e *ticketed) execute(d *directory.Directory, ticket directory.Ticket) (directory.WriteOutcome, fsm.PlaneResult) {
	if d.Superseded(e.number+1, ticket.Target, ticket.Removal) {
		return directory.WriteSuperseded, e.inner.supersededResult(d)
	}
	if _, isChunkSize := e.inner.(*setChunkSize); isChunkSize && ticket.ChunkSizeUnset && d.ChunkSize() != 0 {
		// The first engine binds the chunk size without a ticket, and has done so since this write began.
		return directory.WriteConflict, nil
	}
	out, applied := e.inner.overwrite(d)
	if !applied {
		return directory.WriteRejected, out
	}
	return directory.WriteApplied, out
}

// overwrite is an entry that replaces a value unconditionally. Every type in guardable implements it.
type overwrite interface {
	entry
	// target identifies the value that the entry replaces.
	target() directory.WriteTarget
	// removal reports whether the entry removes the value.
	removal() bool
	// overwrite is apply, and also reports whether the entry took effect, so that it supersedes older writes.
	overwrite(d *directory.Directory) (out fsm.PlaneResult, applied bool)
	// supersededResult returns the result of an entry that is skipped because a newer write has replaced the value.
	supersededResult(d *directory.Directory) fsm.PlaneResult
}

// writeTarget returns the target for a named value. kind is the type of the entry that sets such a value.
func writeTarget(kind fsm.Type, name string) directory.WriteTarget {
	sum := sha256.Sum256(append([]byte{byte(kind)}, name...))
	return directory.WriteTarget(sum[:])
}

func (q *quota) target() directory.WriteTarget { return writeTarget(TypeQuota, q.Salt) }
func (q *quota) removal() bool                 { return q.Bytes == directory.NoQuota }

func (q *quota) overwrite(d *directory.Directory) (fsm.PlaneResult, bool) {
	out := q.apply(d)
	_, err := DecodeQuota(out)
	return out, err == nil
}

func (q *quota) supersededResult(d *directory.Directory) fsm.PlaneResult {
	_, exists := d.Quota(q.Salt)
	return encodeResult(changed{was: exists}, changedFields)
}

func (*defaultQuota) target() directory.WriteTarget                         { return writeTarget(TypeDefaultQuota, "") }
func (q *defaultQuota) removal() bool                                       { return q.bytes == directory.NoQuota }
func (*defaultQuota) supersededResult(*directory.Directory) fsm.PlaneResult { return nil }

func (q *defaultQuota) overwrite(d *directory.Directory) (fsm.PlaneResult, bool) {
	return q.apply(d), true
}

func (*setChunkSize) target() directory.WriteTarget { return writeTarget(TypeBindChunkSize, "") }
func (*setChunkSize) removal() bool                 { return false }

// overwrite counts an operator's write as applied even if it confirms the current size, because the operator may be
// reverting a write that timed out. A server's request counts only if it changes the size.
func (b *setChunkSize) overwrite(d *directory.Directory) (fsm.PlaneResult, bool) {
	before := d.ChunkSize()
	out := b.apply(d)
	return out, d.ChunkSize() == b.size && (b.force || before != b.size)
}

func (b *setChunkSize) supersededResult(d *directory.Directory) fsm.PlaneResult {
	if b.force {
		return encodeResult(b.size, int64Fields)
	}
	return encodeResult(d.ChunkSize(), int64Fields)
}

func (r *register) target() directory.WriteTarget { return writeTarget(TypeRegister, r.ID) }
func (*register) removal() bool                   { return false }

func (r *register) overwrite(d *directory.Directory) (fsm.PlaneResult, bool) {
	out := r.apply(d)
	server, known := d.Server(r.ID)
	return out, known && server.RegistrationID == r.RegistrationID
}

func (r *register) supersededResult(d *directory.Directory) fsm.PlaneResult {
	if size := d.ChunkSize(); r.chunkSize != 0 && size != 0 && size != r.chunkSize {
		return encodeResult(directory.RegisterResult{Bound: size}, registeredFields)
	}
	return encodeResult(directory.RegisterResult{Again: true}, registeredFields)
}

func (e *deregister) target() directory.WriteTarget                       { return writeTarget(TypeRegister, e.id) }
func (*deregister) removal() bool                                         { return true }
func (*deregister) supersededResult(*directory.Directory) fsm.PlaneResult { return nil }

func (e *deregister) overwrite(d *directory.Directory) (fsm.PlaneResult, bool) {
	out := e.apply(d)
	_, stillRegistered := d.Server(e.id)
	return out, !stillRegistered
}

func (e *forget) target() directory.WriteTarget                       { return writeTarget(TypeRegister, e.id) }
func (*forget) removal() bool                                         { return true }
func (*forget) supersededResult(*directory.Directory) fsm.PlaneResult { return nil }

func (e *forget) overwrite(d *directory.Directory) (fsm.PlaneResult, bool) {
	out := e.apply(d)
	_, stillRegistered := d.Server(e.id)
	return out, !stillRegistered
}

// blockTickets is the kind of the snapshot block that holds the write tickets.
const blockTickets = 9

// maxTicketResult limits the stored result of a ticketed write, in bytes.
const maxTicketResult = 64

var ticketSection = optionalSection{
	kind: blockTickets,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			if len(w.Tickets.Recent) > 0 {
				yield(func(f *codec.Fields) { ticketsFields(f, &w.Tickets) })
			}
		}
	},
	read: func(f *codec.Fields, w *directory.FullState) {
		f.Require(len(w.Tickets.Recent) == 0, "a second block of write tickets")
		ticketsFields(f, &w.Tickets)
		n := len(w.Tickets.Recent)
		f.Require(n >= 1 && n <= directory.MaxTickets, "%d write tickets, want 1 to %d", n, directory.MaxTickets)
	},
}

func ticketsFields(f *codec.Fields, all *directory.Tickets) {
	f.Uint(&all.Expired)
	codec.List(f, "write tickets", 10, &all.Recent, func(t *directory.Ticket) {
		f.Fixed(&t.ID)
		f.Flags(&t.ChunkSizeUnset, &t.Removal)
		f.Byte((*uint8)(&t.Outcome))
		if f.In != nil && t.Outcome > directory.WriteConflict {
			f.In.FailNewer("write outcome %d", t.Outcome)
		}
		if t.Outcome != directory.WritePending {
			f.Array16((*[16]byte)(&t.Target))
			f.String("result of a write", maxTicketResult, &t.Result)
		}
	})
}
