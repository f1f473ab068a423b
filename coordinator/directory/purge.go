package directory

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

// This file holds the changes that a purge makes to the state, apart from its own record. They need format level 5.

// admitPurge checks the limit on running purges. The caller holds d.mu.
func (d *Directory) admitPurge() JobVerdict {
	running := 0
	for id := range d.jobs.active {
		if other, _ := d.jobs.byID.get(id); other.Kind == registry.CommandPurge {
			running++
		}
	}
	if running >= purge.MaxRunning {
		return JobLimit
	}
	return JobApplied
}

// cancelMovesIn cancels the running moves of matching prompts, which hold token IDs. The caller holds d.mu.
func (d *Directory) cancelMovesIn(filter purge.Filter, at registry.Micros) {
	for _, id := range slices.Sorted(maps.Keys(d.jobs.active)) {
		if j, _ := d.jobs.byID.get(id); j.Kind == registry.CommandMove && filter.Matches(j.Move.Prompt.Namespace) {
			d.cancelJob(*j, CauseCancelled, at)
		}
	}
}

// PurgeStep is a change that the leader makes on behalf of a running purge.
type PurgeStep struct {
	JobID string
	// ReleasePins releases all matching pins. It needs a purge with Force.
	ReleasePins bool
	// Absent holds keys to remove from Holder, an L1 whose server has answered that it lacks them.
	Absent KeySet
	Holder chunks.Holder
	// EraseAt, unless it is 0, requests an erasure from every replica. It is the leader's cluster time.
	EraseAt registry.Micros
}

// ApplyPurgeStep applies a step, unless its purge has ended. A repeated step does no harm.
func (d *Directory) ApplyPurgeStep(step *PurgeStep) JobVerdict {
	j, known := d.Job(step.JobID)
	if !known || !j.Running() || j.Kind != registry.CommandPurge {
		return JobGone
	}
	if len(step.Absent.Runs) > 0 {
		d.notifyDeletes(&Batch{
			Type: Delete, Holder: step.Holder, Families: step.Absent.Families, Runs: step.Absent.Runs,
		})
		d.Chunks().Delete(step.Holder, step.Absent.Families, step.Absent.Runs)
	}
	if step.EraseAt != 0 {
		d.DropGenerations() // A cluster that has had no events since format level 3 still has token IDs there.
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if step.ReleasePins && j.Purge.Force {
		j.PurgeProgress.ReleasedPins += d.releasePinsIn(j.Purge.Filter)
		d.jobs.put(j)
	}
	if step.EraseAt != 0 {
		d.cancelMovesIn(j.Purge.Filter, step.EraseAt)
		if d.chunkSize == 0 { // Uploads then hold token IDs instead of hashes, and name no tenant.
			d.pinTable.uploads = nil
		}
		// The time keeps a number from being used again after the restore of a backup.
		d.erasure = max(d.erasure+1, int64(step.EraseAt))
	}
	return JobApplied
}

// releasePinsIn releases the matching pin objects and legacy pins, and returns the number of objects and legacy
// groups. The caller holds d.mu.
func (d *Directory) releasePinsIn(filter purge.Filter) int64 {
	objects, legacy, count := matchingPins(filter, &d.pinTable, &d.legacyPins)
	for i, o := range objects {
		d.pinTable.release(o, d.pinTable.history.revision)
		d.yieldLock(i)
	}
	for i, key := range legacy {
		d.setLegacyPin(Pin{Key: key})
		d.yieldLock(i)
	}
	return count
}

// matchingPins returns the pins that a filter selects, and their number as GET /cache/pins lists them.
func matchingPins(filter purge.Filter, table *pinTable, legacyPins *orderedMap[chunks.Name, Pin]) (
	objects []*PinObject, legacy []chunks.Key, count int64) {
	for o := range table.objects.each() {
		if filter.Matches(o.Scope.Namespace) {
			objects = append(objects, o)
		}
	}
	groups := map[chunks.Namespace]bool{}
	for pin := range legacyPins.each() {
		if filter.Matches(pin.Namespace()) {
			legacy = append(legacy, pin.Key)
			groups[pin.Namespace()] = true
		}
	}
	return objects, legacy, int64(len(objects) + len(groups))
}

// CountPinsIn returns the number of pins and leases that a purge's filter selects.
func (d *Directory) CountPinsIn(filter purge.Filter) int64 {
	legacy, table := d.capturePins()
	_, _, count := matchingPins(filter, &table, &legacy)
	return count
}

// RequestedErasure returns the number of the newest request to erase unused token IDs, or 0 if there has been none.
func (d *Directory) RequestedErasure() int64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.erasure
}

// DepartedServers returns the sorted IDs of the servers that are tracked, but no longer running.
func (d *Directory) DepartedServers() (ids []string) {
	for stream := range captureMap(d, &d.streams).each() {
		if !d.IsRunning(stream.Instance) {
			ids = append(ids, stream.Instance)
		}
	}
	slices.Sort(ids)
	return ids
}

// ExpiredServers returns the sorted IDs of the tracked servers that have timed out without deregistering.
func (d *Directory) ExpiredServers() (ids []string) {
	for stream := range captureMap(d, &d.streams).each() {
		if stream.Absent && !stream.Deregistered {
			ids = append(ids, stream.Instance)
		}
	}
	slices.Sort(ids)
	return ids
}
