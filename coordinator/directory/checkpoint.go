package directory

import (
	"math"
	"strings"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file applies a checkpoint import, which seeds a new cluster with the state files of LMCache's coordinator.

// CheckpointImport is one step of a checkpoint import, small enough for one log entry. A cluster imports at most one
// checkpoint: the first one of which a step is applied.
type CheckpointImport struct {
	// Source names the checkpoint, and begins with ImportSourcePrefix. Its Position stores the progress.
	Source string
	// Step is the number of this step, starting at 0.
	Step int64
	// Last is true for the final step.
	Last bool
	// Cursors are event streams. They are added before the batches, and only for servers that have no stream yet.
	Cursors []Cursor
	// Quotas are added for the tenants that have no quota of their own yet.
	Quotas []Quota
	// DefaultQuota applies if no default quota is set yet. Log entries store it as the number of bytes plus 1, so that
	// a step without one (0) differs from a quota of zero bytes (1).
	DefaultQuota int64
	// Batches are Store and Access batches. They bypass the event streams, so their Seq and Part are ignored.
	Batches []Batch
}

const (
	// ImportSourcePrefix begins every CheckpointImport.Source, and distinguishes an import's Position from those of
	// event sources. "Warm start" is the former name of an import. Log entries and snapshots contain it, so it cannot
	// change.
	ImportSourcePrefix = "warm start "
	// ImportDone is the position of a checkpoint import after its last step.
	ImportDone = math.MaxInt64

	// importRejected is the result of ImportCheckpoint if the checkpoint cannot be imported. It is not an error value,
	// because the result of a log entry is sent to other replicas as a number.
	importRejected = -1
)

// ImportCheckpoint applies a step of a checkpoint import if it is the step that the state expects, so it is idempotent.
// It returns the number of the step that the state expects next, or ImportDone after the last step. It returns -1 if
// the import of another checkpoint has begun, or if MaxPositions leaves no room to track the import.
func (d *Directory) ImportCheckpoint(step *CheckpointImport) (next int64) {
	next, batches := d.admitImportStep(step)
	for i := range step.Batches { // Only one placement of a chunk carries its token IDs, and that one may be left out.
		d.storePrefixes(step.Batches[i].Contents)
	}
	for _, b := range batches {
		d.mu.Lock()
		d.recordServedModels(b)
		d.mu.Unlock()
		b.applyTo(d.Chunks())
	}
	return next
}

// admitImportStep applies the part of an import step that needs d.mu. It returns the result of ImportCheckpoint, and
// the batches that the caller must apply to the table of placements.
func (d *Directory) admitImportStep(step *CheckpointImport) (next int64, admitted []*Batch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	progress, started := d.importPositionLocked()
	if started && progress.Source != step.Source { // Another checkpoint came first.
		return importRejected, nil
	}
	if !started && d.positions.len() >= MaxPositions {
		return importRejected, nil
	}
	if progress.Next != step.Step { // The step is a duplicate, or an earlier step is missing.
		return progress.Next, nil
	}

	next = step.Step + 1
	if step.Last {
		next = ImportDone
	}
	d.positions.set(step.Source, Position{Source: step.Source, Next: next})
	d.importCursors(step.Cursors)
	d.importQuotas(step.Quotas, optionalQuota(step.DefaultQuota))
	return next, d.admitImportedBatches(step.Batches)
}

// importCursors adds the event streams of the servers that have none yet. The caller holds d.mu.
func (d *Directory) importCursors(cursors []Cursor) {
	for _, stream := range cursors {
		if !d.streams.has(stream.Instance) && d.makeRoomForStream() {
			d.streams.set(stream.Instance, stream)
			d.membersVersion.Add(1)
		}
	}
}

// importQuotas sets the quotas that are not set yet. The caller holds d.mu.
func (d *Directory) importQuotas(quotas []Quota, defaultQuota optionalQuota) {
	for _, quota := range quotas {
		if !d.quotas.has(quota.Salt) && d.newQuotaFits(quota.Salt) {
			d.quotas.set(quota.Salt, quota)
		}
	}
	if !d.defaultQuota.isSet() {
		d.defaultQuota = defaultQuota
	}
}

// admitImportedBatches returns the batches whose placements may still exist and are within the limits. The caller holds
// d.mu.
func (d *Directory) admitImportedBatches(batches []Batch) (admitted []*Batch) {
	for i := range batches {
		b := &batches[i]
		outlivesProcess := b.Type == Access || b.Tier == chunks.L2 || b.Shared
		if !outlivesProcess && !d.isCurrentProcess(b.Instance, b.Incarnation) {
			continue // The process has ended, and its L1 with it.
		}
		if b.Type == Store && d.storeLimit(b.Holder, b.Families, b.Runs) != "" {
			d.batchStats.Rejected++
			continue
		}
		admitted = append(admitted, b)
		if !d.prefixStoreOnly {
			d.generations.addMissing(b.Contents, d.fragmentFilter(d.chunkSize))
		}
	}
	return admitted
}

// isCurrentProcess reports whether an incarnation owns a server's stream and has not deregistered. The caller holds
// d.mu.
func (d *Directory) isCurrentProcess(instance string, incarnation int64) bool {
	stream, found := d.streams.get(instance)
	return found && stream.Incarnation == incarnation && !stream.Deregistered
}

// ImportPosition returns the source and the next step of the checkpoint import, or false if no import has begun.
func (d *Directory) ImportPosition() (Position, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.importPositionLocked()
}

// importPositionLocked returns the position of the checkpoint import, or false if no import has begun. The caller holds
// d.mu.
func (d *Directory) importPositionLocked() (Position, bool) {
	for position := range d.positions.each() {
		if strings.HasPrefix(position.Source, ImportSourcePrefix) {
			return *position, true
		}
	}
	return Position{}, false
}
