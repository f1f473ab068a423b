package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// This file adapts batches before this replica proposes them. Nothing here runs while an entry is applied.

// OmittedKeys returns the numbers of tagged keys that this replica has kept out of the log, by reason: some replicas
// run a release without tags, or the table has reached its limit of distinct tags.
func (d *Directory) OmittedKeys() (forOldReplicas, forTagLimit uint64) {
	return d.omittedForOldReplicas.Load(), d.omittedForTagLimit.Load()
}

// AdmitFamily reports whether keys of a family may be written to the log now. A family with tags is not admitted below
// format level 3, or if its tags are new and the table has reached its limit of distinct tags, which clients can choose
// freely. In those cases AdmitFamily adds numKeys to OmittedKeys and calls OnLeftOut.
func (d *Directory) AdmitFamily(family *chunks.Family, numKeys int) bool {
	var reason string
	switch {
	case family.Tags == "":
		return true
	case !d.KnowsLevel3():
		reason = "some replicas run a release that does not support tags"
		d.omittedForOldReplicas.Add(uint64(numKeys))
	case !d.Chunks().Admits(family):
		reason = "there are too many different tags"
		d.omittedForTagLimit.Add(uint64(numKeys))
	default:
		return true
	}
	if d.OnLeftOut != nil {
		d.OnLeftOut(family, reason)
	}
	return false
}

// Prepare adapts a batch to what the log accepts at the current format level. It removes the keys whose families
// AdmitFamily rejects, and from level 3 on marks L2 stores of 0 bytes as having an unknown size. Below level 7, it
// clears Volatile. Prepare replaces the batch's slices instead of modifying their elements.
func (d *Directory) Prepare(b *Batch) {
	if d.Level != nil && d.Level() < registry.Level7 {
		b.Volatile = false
	}
	supportsTags := d.KnowsLevel3()
	if supportsTags && b.Type == Store && b.Tier == chunks.L2 {
		b.markUnknownSizes()
	}
	if supportsTags && b.Type != Store {
		return // Only a store can add tags to the table.
	}
	if !slices.ContainsFunc(b.Families, func(f chunks.Family) bool { return f.Tags != "" }) {
		return
	}
	omittedKeys := d.removeRejectedFamilies(b)
	if !supportsTags && b.Type != Access {
		b.Dropped += omittedKeys // The loss marks the server's caches as incomplete, so that they are repaired.
	}
}

// markUnknownSizes replaces each size of 0 bytes with chunks.SizeKept. Some of LMCache's L2 adapters report a key's
// size only for its first store.
func (b *Batch) markUnknownSizes() {
	if !slices.ContainsFunc(b.Runs, func(run chunks.Run) bool { return run.Size == 0 }) {
		return
	}
	b.Runs = slices.Clone(b.Runs)
	for i := range b.Runs {
		if b.Runs[i].Size == 0 {
			b.Runs[i].Size = chunks.SizeKept
		}
	}
}

// removeRejectedFamilies removes from a batch the families that have no keys or that AdmitFamily rejects, together with
// their runs, because an entry must not even name a rejected family. It returns the number of removed keys.
func (d *Directory) removeRejectedFamilies(b *Batch) (removedKeys int64) {
	keysByFamily := make([]int, len(b.Families))
	for _, run := range b.Runs {
		keysByFamily[run.Family] += len(run.Hashes) / b.Families[run.Family].Width
	}

	const removed = -1
	newIndex := make([]int, len(b.Families)) // index in b.Families -> index in keptFamilies, or removed
	var keptFamilies []chunks.Family
	for i, numKeys := range keysByFamily {
		if numKeys > 0 && d.AdmitFamily(&b.Families[i], numKeys) {
			newIndex[i] = len(keptFamilies)
			keptFamilies = append(keptFamilies, b.Families[i])
		} else {
			newIndex[i] = removed
			removedKeys += int64(numKeys)
		}
	}

	var keptRuns []chunks.Run
	for _, run := range b.Runs {
		run.Family = newIndex[run.Family]
		if run.Family != removed {
			keptRuns = append(keptRuns, run)
		}
	}
	b.Families = keptFamilies
	b.Runs = keptRuns
	return removedKeys
}
