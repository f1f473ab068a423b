package directory

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// This file keeps the former names of exported identifiers, so that existing callers still compile.

// Content is the former name of ChunkTokens.
//
// Deprecated: Use ChunkTokens.
type Content = ChunkTokens

// Copying is the former name of CopyMark.
//
// Deprecated: Use CopyMark.
type Copying = CopyMark

// Counts is the former name of BatchStats.
//
// Deprecated: Use BatchStats.
type Counts = BatchStats

// Declared is the former name of DeclaredCapacity.
//
// Deprecated: Use DeclaredCapacity.
type Declared = DeclaredCapacity

// Healing is the former name of RepairState.
//
// Deprecated: Use RepairState.
type Healing = RepairState

// Leased is the former name of LeaseResult.
//
// Deprecated: Use LeaseResult.
type Leased = LeaseResult

// Loss is the former name of IncompletePool.
//
// Deprecated: Use IncompletePool.
type Loss = IncompletePool

// Notes is the former name of Annotations.
//
// Deprecated: Use Annotations.
type Notes = Annotations

// Place is the former name of StreamPosition.
//
// Deprecated: Use StreamPosition.
type Place = StreamPosition

// Registered is the former name of RegisterResult.
//
// Deprecated: Use RegisterResult.
type Registered = RegisterResult

// Repaired is the former name of RepairResult.
//
// Deprecated: Use RepairResult.
type Repaired = RepairResult

// Speaker is the former name of Reporter.
//
// Deprecated: Use Reporter.
type Speaker = Reporter

// Step is the former name of RepairStep.
//
// Deprecated: Use RepairStep.
type Step = RepairStep

// Warm is the former name of CheckpointImport.
//
// Deprecated: Use CheckpointImport.
type Warm = CheckpointImport

// Whole is the former name of FullState.
//
// Deprecated: Use FullState.
type Whole = FullState

// None is the former name of NoQuota.
//
// Deprecated: Use NoQuota.
const None = NoQuota

// WarmDone is the former name of ImportDone.
//
// Deprecated: Use ImportDone.
const WarmDone = ImportDone

// WarmSource is the former name of ImportSourcePrefix.
//
// Deprecated: Use ImportSourcePrefix.
const WarmSource = ImportSourcePrefix

// Advance is the former name of AdvancePositions.
//
// Deprecated: Use AdvancePositions.
func (d *Directory) Advance(positions []Position) bool { return d.AdvancePositions(positions) }

// After is the former name of NextChangeTime.
//
// Deprecated: Use NextChangeTime.
func (d *Directory) After(id string, now registry.Micros) registry.Micros {
	return d.NextChangeTime(id, now)
}

// AllCopying is the former name of MarkedServers.
//
// Deprecated: Use MarkedServers.
func (d *Directory) AllCopying() []string { return d.MarkedServers() }

// Applied is the former name of NotifyWatcher.
//
// Deprecated: Use NotifyWatcher.
func (d *Directory) Applied() { d.NotifyWatcher() }

// At is the former name of ServersAt.
//
// Deprecated: Use ServersAt.
func (d *Directory) At(ip string, port int64) []Server { return d.ServersAt(ip, port) }

// Away is the former name of CountUnreachableServers.
//
// Deprecated: Use CountUnreachableServers.
func (d *Directory) Away(p Pool) int { return d.CountUnreachableServers(p) }

// Bind is the former name of BindChunkSize.
//
// Deprecated: Use BindChunkSize.
func (d *Directory) Bind(size int64) int64 { return d.BindChunkSize(size) }

// Changed is the former name of ChangedDuringRepair.
//
// Deprecated: Use ChangedDuringRepair.
func (d *Directory) Changed(hash []byte) bool { return d.ChangedDuringRepair(hash) }

// Content is the former name of ChunkTokens.
//
// Deprecated: Use ChunkTokens.
func (d *Directory) Content(hash []byte) (ChunkTokens, bool) { return d.ChunkTokens(hash) }

// ContentLen is the former name of TokenCount.
//
// Deprecated: Use TokenCount.
func (d *Directory) ContentLen(hash []byte) (count int, known bool) { return d.TokenCount(hash) }

// ContentSpace is the former name of CurrentGeneration.
//
// Deprecated: Use CurrentGeneration.
func (d *Directory) ContentSpace() (number uint64, sizeBytes int64) {
	return d.CurrentGeneration()
}

// Counts is the former name of BatchStats.
//
// Deprecated: Use BatchStats.
func (d *Directory) Counts() BatchStats { return d.BatchStats() }

// CutOff is the former name of ResumableCopyMarks.
//
// Deprecated: Use ResumableCopyMarks.
func (d *Directory) CutOff() map[string]CopyMark { return d.ResumableCopyMarks() }

// Done is the former name of HasIdempotencyKey.
//
// Deprecated: Use HasIdempotencyKey.
func (d *Directory) Done(key uint64) bool { return d.HasIdempotencyKey(key) }

// Doubt is the former name of MarkRestored.
//
// Deprecated: Use MarkRestored.
func (d *Directory) Doubt() { d.MarkRestored() }

// Dropped is the former name of DetachedCopyMark.
//
// Deprecated: Use DetachedCopyMark.
func (d *Directory) Dropped(id string) CopyMark { return d.DetachedCopyMark(id) }

// Forgotten is the former name of HasExpiredStreams.
//
// Deprecated: Use HasExpiredStreams.
func (d *Directory) Forgotten(at registry.Micros) bool { return d.HasExpiredStreams(at) }

// Healing is the former name of RepairState.
//
// Deprecated: Use RepairState.
func (d *Directory) Healing() RepairState { return d.RepairState() }

// Known is the former name of IsActive.
//
// Deprecated: Use IsActive.
func (d *Directory) Known(id string) bool { return d.IsActive(id) }

// Leases is the former name of LeasedBytesByTenant.
//
// Deprecated: Use LeasedBytesByTenant.
func (d *Directory) Leases() map[string]int64 { return d.LeasedBytesByTenant() }

// LeasesEnded is the former name of HasExpiredLeases.
//
// Deprecated: Use HasExpiredLeases.
func (d *Directory) LeasesEnded(now int64) bool { return d.HasExpiredLeases(now) }

// LeftOut is the former name of OmittedKeys.
//
// Deprecated: Use OmittedKeys.
func (d *Directory) LeftOut() (forOldReplicas, forTagLimit uint64) { return d.OmittedKeys() }

// Limit is the former name of EffectiveQuota.
//
// Deprecated: Use EffectiveQuota.
func (d *Directory) Limit(salt string) int64 { return d.EffectiveQuota(salt) }

// Loss is the former name of IncompletePool.
//
// Deprecated: Use IncompletePool.
func (d *Directory) Loss(p Pool) (IncompletePool, bool) { return d.IncompletePool(p) }

// Losses is the former name of IncompletePools.
//
// Deprecated: Use IncompletePools.
func (d *Directory) Losses() []IncompletePool { return d.IncompletePools() }

// Lost is the former name of RemoveLostPlacements.
//
// Deprecated: Use RemoveLostPlacements.
func (d *Directory) Lost(holder chunks.Holder, families []chunks.Family, runs []chunks.Run) {
	d.RemoveLostPlacements(holder, families, runs)
}

// Mounting is the former name of MountingServers.
//
// Deprecated: Use MountingServers.
func (d *Directory) Mounting(p Pool) []Server { return d.MountingServers(p) }

// Mounts is the former name of MountingServer.
//
// Deprecated: Use MountingServer.
func (d *Directory) Mounts(id string, p Pool) (Server, bool) { return d.MountingServer(id, p) }

// Quiet is the former name of SuspectOrDraining.
//
// Deprecated: Use SuspectOrDraining.
func (d *Directory) Quiet(id string) bool { return d.SuspectOrDraining(id) }

// Refuse is the former name of CountRejected.
//
// Deprecated: Use CountRejected.
func (d *Directory) Refuse(batches int) { d.CountRejected(batches) }

// Remembers is the former name of IsTracked.
//
// Deprecated: Use IsTracked.
func (d *Directory) Remembers(id string) bool { return d.IsTracked(id) }

// SetCopying is the former name of SetCopyMark.
//
// Deprecated: Use SetCopyMark.
func (d *Directory) SetCopying(id string, registrationID uint64, expectedID string, mark CopyMark) bool {
	return d.SetCopyMark(id, registrationID, expectedID, mark)
}

// SetDone is the former name of RecordIdempotencyKey.
//
// Deprecated: Use RecordIdempotencyKey.
func (d *Directory) SetDone(key uint64) { d.RecordIdempotencyKey(key) }

// SetQuiet is the former name of SetSuspects.
//
// Deprecated: Use SetSuspects.
func (d *Directory) SetQuiet(registrationIDs map[uint64]bool) { d.SetSuspects(registrationIDs) }

// Speakers is the former name of ActiveReporters.
//
// Deprecated: Use ActiveReporters.
func (d *Directory) Speakers() []Reporter { return d.ActiveReporters() }

// Takes is the former name of AdmitFamily.
//
// Deprecated: Use AdmitFamily.
func (d *Directory) Takes(family *chunks.Family, numKeys int) bool {
	return d.AdmitFamily(family, numKeys)
}

// Turn is the former name of RotateGenerations.
//
// Deprecated: Use RotateGenerations.
func (d *Directory) Turn(number uint64) { d.RotateGenerations(number) }

// Unheard is the former name of AwaitsReport.
//
// Deprecated: Use AwaitsReport.
func (d *Directory) Unheard(id string) bool { return d.AwaitsReport(id) }

// Warm is the former name of ImportCheckpoint.
//
// Deprecated: Use ImportCheckpoint.
func (d *Directory) Warm(step *CheckpointImport) int64 { return d.ImportCheckpoint(step) }

// WarmPosition is the former name of ImportPosition.
//
// Deprecated: Use ImportPosition.
func (d *Directory) WarmPosition() (Position, bool) { return d.ImportPosition() }

// Worth is the former name of Footprints.
//
// Deprecated: Use Footprints.
func (d *Directory) Worth(now registry.Micros, window time.Duration) map[string]chunks.Worth {
	return d.Footprints(now, window)
}

// WouldLease is the former name of LeasedBytesWith.
//
// Deprecated: Use LeasedBytesWith.
func (d *Directory) WouldLease(salt string, keys []chunks.Key) int64 {
	return d.LeasedBytesWith(salt, keys)
}

// Young is the former name of InCurrentGeneration.
//
// Deprecated: Use InCurrentGeneration.
func (d *Directory) Young(hash []byte) bool { return d.InCurrentGeneration(hash) }

// Whole is the former name of FullState.
//
// Deprecated: Use FullState.
func (c *Captured) Whole() *FullState { return c.FullState() }

// Elsewhere is the former name of IndexedElsewhere.
//
// Deprecated: Use IndexedElsewhere.
func (p Pool) Elsewhere(entry *chunks.Entry) bool { return p.IndexedElsewhere(entry) }

// Copying is the former name of CopyMark.
//
// Deprecated: Use CopyMark.
func (r *Registration) Copying() CopyMark { return r.CopyMark() }

// Note is the former name of Annotate.
//
// Deprecated: Use Annotate.
func (r *Registration) Note(annotations Annotations) { r.Annotate(annotations) }

// Notes is the former name of Annotations.
//
// Deprecated: Use Annotations.
func (r *Registration) Notes() Annotations { return r.Annotations() }

// Told is the former name of ClientMetadata.
//
// Deprecated: Use ClientMetadata.
func (r *Registration) Told() map[string]string { return r.ClientMetadata() }

// Copying is the former name of CopyMark.
//
// Deprecated: Use CopyMark.
func (s *Server) Copying() CopyMark { return s.CopyMark() }
