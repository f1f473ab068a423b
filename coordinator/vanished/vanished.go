// Package vanished keeps track of the MP servers that have expired without deregistering or being drained.
//
// The replicated state has a record of each such server. The record ends when the server registers again or is
// forgotten. The leader also ends it when another server has taken its place, which a Matcher decides, or after
// Retention.
package vanished

import (
	"strings"
	"time"
	"uuid"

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

// IsRandomID reports whether an instance ID changes at every restart. LMCache generates a UUID, and kvctrl generates
// mp- and the hex digits of a UUID.
func IsRandomID(id string) bool {
	parsed, err := uuid.Parse(strings.TrimPrefix(id, "mp-"))
	version := parsed[6] >> 4
	return err == nil && version == 4
}
