package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// This file decides which process of an MP server owns the server's event stream. LMCache identifies a
// process by its incarnation, which is its start time by the server's clock.

// incarnationRule decides between the batches of different processes of one server. The version of a
// log entry selects the rule, so that every entry keeps the effect with which it was written.
type incarnationRule interface {
	// startsProcess reports whether a batch from another incarnation replaces the stream's process.
	startsProcess(stream *Cursor, b *Batch) bool
	// followsRegistration reports whether an accepted batch shows that its process is the one that
	// registered most recently. before is the stream as it was before the batch.
	followsRegistration(before *Cursor, b *Batch) bool
}

// orderRule is the incarnationRule from format level 4 on. It uses only the order of the log.
type orderRule struct{}

// startsProcess accepts a higher incarnation, as LMCache's coordinator does. A lower incarnation means
// that the server's clock was set back, and is accepted only as a first batch that follows a
// registration. If this decision is wrong, the leader corrects it with an Adoption.
func (orderRule) startsProcess(stream *Cursor, b *Batch) bool {
	if slices.Contains(stream.Ended, b.Incarnation) {
		return false
	}
	return b.Incarnation > stream.Incarnation || stream.Renewed && b.Seq == 1
}

// followsRegistration relies on the capacities that LMCache declares after every registration. Any
// other batch of the same process may have been delayed since before a restart.
func (orderRule) followsRegistration(before *Cursor, b *Batch) bool {
	neverDeclared := before.Revision < 0
	declarationMayBeLost := before.Next.before(StreamPosition{Seq: b.Seq, Part: b.Part})
	return announcesProcess(before, b) || neverDeclared || declarationMayBeLost
}

// announcesProcess reports whether a batch is the first one of a new process or a new declaration of
// capacities.
func announcesProcess(before *Cursor, b *Batch) bool {
	return b.Incarnation != before.Incarnation || b.Type == Config && b.Revision > before.Revision
}

// clockRule is the incarnationRule of entries below format level 4. It compares the server's clock with the
// clocks of replicas, and exists only so that those entries keep their effect.
type clockRule struct {
	directory *Directory
	// proposedAt is the time of the entry in Unix seconds, or 0 if it is unknown.
	proposedAt int64
}

// recentSeconds is the maximum age of a batch that clockRule accepts as evidence that its process is running.
const recentSeconds = 30

// startsProcess accepts an incarnation that has not ended and is either higher or follows a registration. It also
// accepts any other incarnation if the timestamps show that it has outlived the stream's owner.
func (r clockRule) startsProcess(stream *Cursor, b *Batch) bool {
	ended := slices.Contains(stream.Ended, b.Incarnation) || b.Incarnation < stream.Incarnation && !stream.Renewed
	return !ended || r.outlives(b, stream)
}

// outlives reports whether a batch was sent recently and after the registration, while the stream's
// own process has sent nothing recently or after the registration.
func (r clockRule) outlives(b *Batch, stream *Cursor) bool {
	server, registered := r.directory.servers.get(b.Instance)
	if r.proposedAt == 0 || !registered {
		return false
	}
	senderIsActive := b.Sent > server.At && r.isRecent(b.Sent)
	ownerIsInactive := stream.Sent != 0 && stream.Sent <= server.At && !r.isRecent(stream.Sent)
	return senderIsActive && ownerIsInactive
}

// isRecent reports whether a batch's timestamp is within recentSeconds of the entry's time, in either direction.
func (r clockRule) isRecent(sent registry.Micros) bool {
	ageSeconds := r.proposedAt - int64(sent/1e6)
	return max(ageSeconds, -ageSeconds) <= recentSeconds
}

// followsRegistration accepts a batch whose timestamp is later than the registration's, or that cannot be compared.
func (r clockRule) followsRegistration(_ *Cursor, b *Batch) bool {
	server, registered := r.directory.servers.get(b.Instance)
	return !registered || b.Sent == 0 || b.Sent > server.At
}

// Adoption assigns a server's event stream to the process that the leader has seen making progress.
type Adoption struct {
	// Stream is the state on which the leader based its decision.
	Stream StreamRef
	// Incarnation is the running process, and Next is the position after its newest batch.
	Incarnation int64
	Next        StreamPosition
	// Sent is the time of that batch by the server's clock.
	Sent registry.Micros
}

// Adopt applies an Adoption and reports whether it changed the state.
//
// If the process already owns the stream, Adopt only records that the process has reported since its
// registration. Otherwise the previous owner must not have reported since the leader's decision. The
// server's L1 then starts empty and with a gap, because the batches of the process were rejected.
func (d *Directory) Adopt(a *Adoption) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	id := a.Stream.Instance
	stream, found := d.streams.get(id)
	if !found || stream.Deregistered || stream.Incarnation != a.Stream.Incarnation ||
		d.registrationID(id) != a.Stream.RegistrationID {
		return false
	}
	if a.Incarnation == stream.Incarnation {
		wasRenewed := stream.Renewed
		d.streams.edit(id).Renewed = false
		return wasRenewed
	}
	if stream.Next != a.Stream.Next {
		return false
	}

	adopted := stream.forNewProcess(a.Incarnation)
	adopted.Ended = slices.DeleteFunc(adopted.Ended, func(ended int64) bool { return ended == a.Incarnation })
	adopted.Holes = []Hole{{From: adopted.Next, To: a.Next}}
	adopted.Next = a.Next
	adopted.Reported = UnknownCount
	adopted.Sent = a.Sent
	d.dropProcessPlacements(id)
	d.markPoolsAfterRestart(&adopted, a.Sent)
	d.markCachesIncomplete(&adopted)
	d.streams.set(id, adopted)
	return true
}
