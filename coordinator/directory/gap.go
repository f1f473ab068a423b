package directory

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// This file holds the directory's part in repairing the L1 index after an event gap. The leader collects
// the evidence (package repair), and commits its conclusions as L1Repair entries.

// StreamRef identifies one position in the event stream of one server process.
type StreamRef struct {
	Instance       string         // server ID
	RegistrationID uint64         // 0 if the server is not registered
	Incarnation    int64          // the process that owns the stream
	Next           StreamPosition // position of the next expected batch
}

// StreamState describes a server's event stream at one moment.
type StreamState struct {
	StreamRef
	// Gap is true while the server's L1 index is marked as incomplete.
	Gap bool
	// AwaitsReport is true if no batch is known to have been sent after the server's registration.
	AwaitsReport bool

	lostBatches  int64  // Cursor.Missing
	lostEvents   int64  // Cursor.Dropped
	tableVersion uint64 // Directory.tableVersion
}

// Continues reports whether the index has received every event of the server, and has lost none of the
// server's placements, since an earlier state.
func (s StreamState) Continues(earlier StreamState) bool {
	return s.RegistrationID == earlier.RegistrationID && s.Incarnation == earlier.Incarnation &&
		s.lostBatches == earlier.lostBatches && s.lostEvents == earlier.lostEvents &&
		s.tableVersion == earlier.tableVersion
}

// StreamState returns the state of a server's event stream, or false if the server has none.
func (d *Directory) StreamState(id string) (StreamState, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	stream, found := d.streams.get(id)
	if !found {
		return StreamState{}, false
	}
	return StreamState{
		Instance:       id,
		RegistrationID: d.registrationID(id),
		Incarnation:    stream.Incarnation,
		Next:           stream.Next,
		Gap:            stream.Gap,
		AwaitsReport:   stream.Renewed,
		lostBatches:    stream.Missing,
		lostEvents:     stream.Dropped,
		tableVersion:   d.tableVersion,
	}, true
}

// registrationID returns the ID of a server's registration, or 0. The caller holds d.mu.
func (d *Directory) registrationID(id string) uint64 {
	if server, registered := d.servers.get(id); registered {
		return server.RegistrationID
	}
	return 0
}

// markGap marks the server's L1 index as incomplete from the time since. An existing mark keeps its time.
func (c *Cursor) markGap(since registry.Micros) {
	if !c.Gap {
		c.Gap = true
		c.GapSince = since
	}
}

// GapChange is the effect of an L1Repair on the gap mark.
type GapChange uint8

const (
	// KeepGap leaves the mark as it is.
	KeepGap GapChange = iota
	// CloseGap clears the mark if the corrected index has L1Repair.ResidentKeys keys.
	CloseGap
	// ReopenGap sets the mark again, because the evidence for CloseGap has turned out to be outdated.
	ReopenGap
)

// KeySet is a set of keys in the form in which batches carry them.
type KeySet struct {
	Families []chunks.Family
	Runs     []chunks.Run
}

// L1Repair corrects the L1 index of a server that has an event gap.
type L1Repair struct {
	// Stream is the position at which the corrections are right. They apply only at this position, so a
	// correction can never undo a newer event. ReopenGap applies at any position of the same process.
	Stream StreamRef
	// Backend is the server's L1 backend.
	Backend string
	// Remove holds the indexed keys that the server lacks, and Add the server's keys that the index lacks.
	Remove, Add KeySet
	// Change says what happens to the server's gap mark.
	Change GapChange
	// ResidentKeys is the number of keys that the server's L1 holds. Only CloseGap uses it.
	ResidentKeys int64
}

// L1Repaired is the result of an L1Repair.
type L1Repaired struct {
	// Applied is false if the stream has changed, so that the entry had no effect.
	Applied bool
	// Closed is true if the entry cleared the gap mark.
	Closed bool
}

// RepairL1 removes and adds the keys of an L1Repair in a server's L1 index, and clears or sets the server's gap mark as
// the repair requests. It has no effect if the stream or the registration has changed since the leader's decision.
func (d *Directory) RepairL1(r *L1Repair) L1Repaired {
	d.mu.Lock()
	defer d.mu.Unlock()
	id := r.Stream.Instance
	stream, found := d.streams.get(id)
	if !found || stream.Incarnation != r.Stream.Incarnation {
		return L1Repaired{}
	}
	if r.Change == ReopenGap {
		d.streams.edit(id).markGap(stream.Sent)
		return L1Repaired{Applied: true}
	}

	server, registered := d.servers.get(id)
	sameRegistration := registered && server.RegistrationID == r.Stream.RegistrationID &&
		server.restored != restoredReplicated
	if !sameRegistration || !stream.Gap || stream.Next != r.Stream.Next {
		return L1Repaired{}
	}
	holder := chunks.Holder{Instance: id, Incarnation: stream.Incarnation, Tier: chunks.L1, Backend: r.Backend}
	if len(r.Add.Runs) > 0 && d.storeLimit(holder, r.Add.Families, r.Add.Runs) != "" {
		return L1Repaired{}
	}

	table := d.Chunks()
	keysBefore := table.L1Keys(id)
	table.Delete(holder, r.Remove.Families, r.Remove.Runs)
	keysAfterRemoval := table.L1Keys(id)
	if len(r.Add.Runs) > 0 {
		d.notifyRepairObservers(id, r.Add)
		table.Store(holder, r.Add.Families, r.Add.Runs)
	}
	keysAfter := table.L1Keys(id)
	d.repairs.Removed += uint64(keysBefore - keysAfterRemoval)
	d.repairs.Added += uint64(keysAfter - keysAfterRemoval)

	if r.Change != CloseGap || keysAfter != r.ResidentKeys {
		return L1Repaired{Applied: true}
	}
	repaired := d.streams.edit(id)
	repaired.Gap = false
	repaired.GapSince = 0
	d.repairs.Repairs++
	return L1Repaired{Applied: true, Closed: true}
}
