package directory

import "time"

// This file decides whether a copy of a chunk is confirmed. The directory is built from reports that
// can be late, lost or about temporary copies. That is good enough for routing, but not for deleting
// data or for telling an operator that a server can stop. Moves, drains and Footprints all decide here.

// CopyState says whether a copy is confirmed, or why it is not.
type CopyState uint8

const (
	// CopyConfirmed means that the copy may be relied on, also to delete another copy.
	CopyConfirmed CopyState = iota
	// CopyPresumed means that the server does not report how many temporary copies it has, and that
	// the copy has outlasted a typical request. That is enough for a drain, but not for a delete.
	CopyPresumed
	// CopyMaybeTemporary means that the server may delete the copy when an engine has read it.
	CopyMaybeTemporary
	// CopyUnproven means that the report of the copy's eviction may have been lost, or that the report
	// of the copy may come from the server's previous process.
	CopyUnproven
	// CopySuspect means that the server has missed heartbeats or does not accept requests.
	CopySuspect
	// CopyDraining means that the server is about to stop.
	CopyDraining
	// CopyShard means that the server holds one part of a multi-node engine's KV cache. The other parts
	// have the same keys and different contents.
	CopyShard
	// CopyAbsent means that the server is gone, or has not contacted this cluster since a restore.
	CopyAbsent
)

// UnknownCount stands for a number that a server does not report.
const UnknownCount = -1

// How long a copy must exist, if the server's count of temporary copies does not prove it permanent.
const (
	// ReportLag is the time within which the directory normally reflects a change at a server.
	// LMCache flushes its events once a second.
	ReportLag = 2 * time.Second
	// BusyObservation applies to a server that holds temporary copies all the time.
	BusyObservation = 30 * time.Second
	// BlindObservation applies to a server that does not report its temporary copies.
	BlindObservation = 15 * time.Second
)

// Standing summarizes whether one server's reports about its L1 can be trusted, and how far its event stream has come.
// Its method Confirm decides about individual copies.
type Standing struct {
	// State is CopyConfirmed if the server's reports can be trusted, and otherwise the reason why they cannot.
	State CopyState
	// Epoch changes whenever the server restarts or loses events.
	Epoch StreamEpoch
	// Position advances with every report of the server.
	Position StreamPosition
}

// StreamEpoch identifies a stretch of a server's event stream without restarts and losses.
type StreamEpoch struct {
	RegistrationID   uint64 // 0 if the server is not registered
	Incarnation      int64  // the process that owns the stream
	LostBatches      int64  // Cursor.Missing
	LostEvents       int64  // Cursor.Dropped
	FirstReportFound bool   // false until the server has reported
}

// Continues reports whether nothing was lost between an earlier epoch and this one.
func (e StreamEpoch) Continues(earlier StreamEpoch) bool {
	if !earlier.FirstReportFound {
		return e.RegistrationID == earlier.RegistrationID && e.LostBatches == 0 && e.LostEvents == 0
	}
	return e == earlier
}

// Evidence is what a job has observed about one L1 copy. The job must discard the evidence when the
// server reports a delete of the chunk.
type Evidence struct {
	// Age is the time since the copy was first seen.
	Age time.Duration
	// Prefetched is true if a prefetch has found the copy on the server during Epoch.
	Prefetched bool
	// Epoch is the server's epoch at the time of that prefetch.
	Epoch StreamEpoch
	// NewCopy is true if the server lacked the chunk shortly before that prefetch. Baseline is then
	// the number of temporary copies that the server had before the prefetch, or UnknownCount.
	NewCopy  bool
	Baseline int64
	// FewestTemporary is the lowest number of temporary copies that the server has had since the copy
	// was first seen, or UnknownCount. Only samples that are at least ReportLag old count: if the copy
	// was deleted before such a sample, the report of the delete has arrived.
	FewestTemporary int64
}

// Confirm decides whether a copy that the directory lists in the server's L1 is confirmed.
func (s Standing) Confirm(e Evidence) CopyState {
	provenPresent := e.Prefetched && s.Epoch.Continues(e.Epoch)
	// A prefetch since the last loss makes up for lost reports, but for no other doubt about the server.
	trusted := s.State == CopyConfirmed || (s.State == CopyUnproven && provenPresent)
	if !trusted {
		return s.State
	}

	// A prefetch loads permanent copies, but leaves an existing temporary copy as it is. So a new copy
	// is temporary only if a request overtook the prefetch, which raises the server's count.
	loadedByJob := provenPresent && e.NewCopy
	countKnown := e.FewestTemporary != UnknownCount
	neverReportedCount := !countKnown && e.Baseline == UnknownCount
	countDidNotRise := countKnown && e.FewestTemporary <= e.Baseline
	switch {
	case e.Age < ReportLag:
		return CopyMaybeTemporary
	case e.FewestTemporary == 0:
		return CopyConfirmed
	case loadedByJob && neverReportedCount:
		return CopyConfirmed
	case loadedByJob && countDidNotRise && e.Age >= BusyObservation:
		return CopyConfirmed
	case neverReportedCount && e.Age >= BlindObservation:
		return CopyPresumed
	}
	return CopyMaybeTemporary
}

// Standing returns whether a server's reports about its L1 can be trusted, with the epoch and position of its stream.
func (d *Directory) Standing(id string) Standing {
	draining := d.Draining(id)

	d.mu.RLock()
	defer d.mu.RUnlock()
	var standing Standing
	server, registered := d.servers.get(id)
	if registered {
		standing.Epoch.RegistrationID = server.RegistrationID
	}
	stream, hasStream := d.streams.get(id)
	if hasStream {
		standing.Position = stream.Next
		standing.Epoch.Incarnation = stream.Incarnation
		standing.Epoch.LostBatches = stream.Missing
		standing.Epoch.LostEvents = stream.Dropped
		standing.Epoch.FirstReportFound = true
	}
	isReporting := hasStream && !stream.Absent && !stream.Deregistered
	switch {
	case registered && server.Unverified(), !registered && !isReporting:
		standing.State = CopyAbsent
	case d.MultiNode(id):
		standing.State = CopyShard
	case draining:
		standing.State = CopyDraining
	case registered && d.missedHeartbeats(server.RegistrationID):
		standing.State = CopySuspect
	case hasStream && (stream.Gap || d.streamMayBeOutdated(stream)):
		standing.State = CopyUnproven
	}
	return standing
}

// missedHeartbeats reports whether a registration is in the set that SetSuspects has stored.
func (d *Directory) missedHeartbeats(registrationID uint64) bool {
	suspects := d.suspects.Load()
	return suspects != nil && (*suspects)[registrationID]
}

// SetMultiNode names the servers that each hold one part of a multi-node engine's KV cache. Their
// reports cannot show this, so it is configuration of each replica and not part of the state.
//
// Ownership: the map must not be modified afterwards.
func (d *Directory) SetMultiNode(servers map[string]bool) {
	d.multiNode.Store(&servers)
	d.marksVersion.Add(1)
}

// MultiNode reports whether a server holds one part of a multi-node engine's KV cache.
func (d *Directory) MultiNode(id string) bool {
	servers := d.multiNode.Load()
	return servers != nil && (*servers)[id]
}

// IndexState says whether the directory's record of one server's keys is complete.
type IndexState uint8

const (
	// IndexComplete means that no event of the server is known to be lost.
	IndexComplete IndexState = iota
	// IndexIncomplete means that events of the server were lost.
	IndexIncomplete
	// IndexUnknown means that the server's current process has reported nothing to this cluster.
	IndexUnknown
)

// IndexState returns whether the index of a server's L1 and private L2 pools is complete, incomplete or unknown.
func (d *Directory) IndexState(id string) IndexState {
	d.mu.RLock()
	defer d.mu.RUnlock()
	server, registered := d.servers.get(id)
	stream, hasStream := d.streams.get(id)
	switch {
	case !hasStream, !stream.hasReported(), registered && server.Unverified():
		return IndexUnknown
	case registered && d.streamMayBeOutdated(stream):
		return IndexUnknown
	case stream.Gap || d.hasLostL2Events(stream):
		return IndexIncomplete
	}
	return IndexComplete
}

// hasLostL2Events reports whether events about one of a server's private L2 pools were lost. The
// caller holds d.mu.
func (d *Directory) hasLostL2Events(stream *Cursor) bool {
	for _, mount := range stream.Mounts {
		mark, found := d.incompletePools.get(stream.pool(mount))
		if found && mark.Certain && !mount.Shared && mount.Backend != p2pBackend {
			return true
		}
	}
	return false
}
