// Package vanished keeps track of the MP servers that have expired without deregistering or being drained.
//
// The replicated state has a record of each such server, from format level 6 on. The record ends when the server
// registers again or is forgotten. The leader also ends it when another server has taken its place, which a Matcher
// decides, or after Retention.
//
// Callers: coordinator/liveness proposes the changes, coordinator/directory stores the records, and coordinator/api
// reports them.
package vanished

import (
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// Retention is how long a server is reported as vanished if nothing else ends its record. The index of its disks is
// kept for the same time.
const Retention = 7 * 24 * time.Hour

// Server is the record of a vanished server.
type Server struct {
	ID string
	// Address is the host:port of its HTTP API.
	Address string
	// RegistrationID and RegisteredAt are those of its last registration.
	RegistrationID uint64
	RegisteredAt   registry.Micros
	// LastSeen is the cluster time of its last heartbeat, or of the leader's election if that came later.
	LastSeen registry.Micros
}

// Change is the body of the log entry that adds and removes records. It names registrations instead of servers, so
// a delayed entry cannot affect a server that has registered again.
type Change struct {
	// Add lists the registrations that expire and get a record.
	Add []Timeout
	// Remove lists the registration IDs of the records that have ended.
	Remove []uint64
	// At is the cluster time of the change.
	At registry.Micros
}

// Timeout is a registration whose heartbeats have stopped.
type Timeout struct {
	RegistrationID uint64
	LastSeen       registry.Micros
}

// EntryType is the type of the log entry that holds a Change.
const EntryType = fsm.TypePlane + 34

// Encode returns the log entry, which needs format level 6. A change of 10,000 servers fits into one entry.
func (c Change) Encode() []byte {
	const coordinatorPlane = 1
	return fsm.EncodePlane(coordinatorPlane, EntryType, registry.Level6, func(b []byte) []byte {
		f := codec.Fields{Out: b, Version: registry.Level6}
		c.Fields(&f)
		return f.Out
	})
}

// Fields encodes or decodes the body of the log entry.
func (c *Change) Fields(f *codec.Fields) {
	f.Require(f.Version >= registry.Level6, "a change of the vanished servers of version %d", f.Version)
	codec.List(f, "timeouts", 9, &c.Add, func(t *Timeout) {
		f.Fixed(&t.RegistrationID)
		codec.Ints(f, &t.LastSeen)
	})
	codec.List(f, "ended records", 8, &c.Remove, f.Fixed)
	codec.Ints(f, &c.At)
}

// Table is the part of a directory that holds the records.
type Table interface {
	// List returns the records, oldest first.
	List() []Server
	// Has reports whether a server has a record.
	Has(id string) bool
	// Apply applies a log entry. Only the directory's writer may call it.
	Apply(Change)
}

// Package directory sets these functions when it is initialized. They give access to the records without extending its
// public API.
var (
	// In returns the table of a *directory.Directory.
	In func(directory any) Table
	// InSnapshot returns the records in a *directory.FullState.
	InSnapshot func(fullState any) *[]Server
)
