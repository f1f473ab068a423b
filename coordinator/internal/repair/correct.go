package repair

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/keybatch"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// This file turns an inference into log entries.

const (
	// maxCorrectionConflicts is the number of rejected entries after which a repair waits for its next iteration. An
	// entry is rejected if another batch of the server was applied after it was computed.
	maxCorrectionConflicts = 8
	// reopenRetryInterval is the delay before another attempt to reopen a gap.
	reopenRetryInterval = 5 * time.Second
)

// correct removes stale keys from the index. If the resident keys are known exactly, it also adds the missing ones and
// closes the gap. done gets the latest inference.
func (r *repair) correct(inferred inference, done func(latest inference, closed bool, err error)) {
	indexed, _ := r.partitionSurvivors(inferred)
	if r.Directory.Chunks().L1Keys(r.id) == int64(len(r.tracker.keys.stored)+len(indexed)) {
		r.commitCorrections(nil, 0, done) // The count shows that no key is stale.
		return
	}
	isStale := func(key chunks.Key) bool { return !r.tracker.mayBeResident(inferred, key) }
	r.scan(r.id, isStale, func(stale []indexedKey) { r.commitCorrections(stale, 0, done) })
}

// commitCorrections commits one entry at a time, each from a new inference that includes the latest batches.
func (r *repair) commitCorrections(stale []indexedKey, conflicts int, done func(inference, bool, error)) {
	r.applyQueuedBatches()
	inferred := r.infer()
	if !inferred.allowsCorrections() || conflicts == maxCorrectionConflicts {
		done(inferred, false, nil)
		return
	}
	stale = slices.DeleteFunc(stale, func(k indexedKey) bool { return r.tracker.mayBeResident(inferred, k.Key) })
	entry, removed := r.nextCorrection(inferred, stale)
	if entry.Change == directory.KeepGap && removed == 0 && len(entry.Add.Runs) == 0 {
		done(inferred, false, nil)
		return
	}
	r.commit(entry, func(result directory.L1Repaired, err error) {
		switch {
		case err != nil:
			done(inferred, false, err)
		case !result.Applied:
			r.commitCorrections(stale, conflicts+1, done)
		case entry.Change == directory.CloseGap:
			done(inferred, result.Closed, nil)
		default:
			r.commitCorrections(stale[removed:], conflicts, done)
		}
	})
}

// partitionSurvivors divides the survivors into those that the index lists in the server's own L1 and the others, each
// in no particular order.
func (r *repair) partitionSurvivors(inferred inference) (indexed, missing []*candidate) {
	for _, survivor := range inferred.survivors {
		if r.isIndexed(survivor.key) {
			indexed = append(indexed, survivor)
		} else {
			missing = append(missing, survivor)
		}
	}
	return indexed, missing
}

// isIndexed reports whether the index lists a key in the server's own L1.
func (r *repair) isIndexed(key chunks.Key) bool {
	inOwnL1 := func(p chunks.Placement) bool { return p.Instance == r.id && p.Tier == chunks.L1 && !p.Shared }
	return r.Directory.Chunks().Find(key, &r.entry) && slices.ContainsFunc(r.entry.Placements, inOwnL1)
}

// nextCorrection builds the next entry. It removes the leading stale keys, and returns their number. When none is left
// and the inference is exact, it adds missing survivors, and finally closes the gap. Otherwise the entry is empty,
// because an access does not prove that a key is resident.
func (r *repair) nextCorrection(inferred inference, stale []indexedKey) (entry directory.L1Repair, removed int) {
	entry = directory.L1Repair{Stream: r.stream.StreamRef, Backend: r.tracker.backend}
	var keys keybatch.Batch
	if len(stale) > 0 {
		entry.Backend = stale[0].backend
		for removed < len(stale) && stale[removed].backend == entry.Backend && !keys.Full() {
			keys.Add(stale[removed].Key, 0)
			removed++
		}
		entry.Remove = keys.Take()
		return entry, removed
	}
	if inferred.kind != inferredExactSet {
		return entry, 0
	}

	_, missing := r.partitionSurvivors(inferred)
	slices.SortFunc(missing, func(a, b *candidate) int { return compareKeys(&a.key, &b.key) })
	for _, survivor := range missing {
		family, _ := survivor.key.Family()
		if !keys.Full() && r.Directory.AdmitFamily(&family, 1) {
			keys.Add(survivor.key, chunks.SizeKept)
		}
	}
	entry.Add = keys.Take()
	if len(missing) == 0 {
		entry.Change = directory.CloseGap
		entry.ResidentKeys = int64(len(r.tracker.keys.stored) + len(inferred.survivors))
	}
	return entry, 0
}

func compareKeys(a, b *chunks.Key) int {
	return cmp.Or(cmp.Compare(a.Model, b.Model), cmp.Compare(a.Salt, b.Salt), cmp.Compare(a.Tags, b.Tags),
		cmp.Compare(a.Group, b.Group), bytes.Compare(a.Hash, b.Hash), cmp.Compare(a.Rank, b.Rank))
}

func (r *repair) commit(entry directory.L1Repair, done func(directory.L1Repaired, error)) {
	proposal := &plan.Propose{Entry: coordinator.EncodeL1Repair(entry)}
	r.Do(proposal, func() {
		if proposal.Err != nil {
			done(directory.L1Repaired{}, proposal.Err)
			return
		}
		done(coordinator.DecodeL1Repaired(proposal.Result))
	})
}

// reopenIfReportsWereDelayed verifies a repair that has assumed that an idle server had reported all of its events. It
// waits for the server's next batch, and reopens the gap if that was sent before the sample idle, by the server's own
// clock, or if that clock has been set. idle is nil if the repair made no such assumption.
func (r *repair) reopenIfReportsWereDelayed(idle *statusSample, then func()) {
	if idle == nil || idle.ServerTime.IsZero() {
		then()
		return
	}
	r.feed.refresh(r.Now())
	switch update, continues := r.feed.takeUnlessInterruptedSince(idle.requested); {
	case !continues:
		then()
	case len(update.batches) == 0:
		r.awaitBatch(r.feed, slowSampleInterval, func() { r.reopenIfReportsWereDelayed(idle, then) })
	case idle.asEvidence().Follows(update.batches[0].asEvidence()),
		idle.asEvidence().Contradicts(update.batches[0].asEvidence()):
		r.reopenGap(then)
	default:
		then()
	}
}

// reopenGap retries its entry, which is idempotent, until it is committed.
func (r *repair) reopenGap(then func()) {
	entry := directory.L1Repair{Stream: r.stream.StreamRef, Change: directory.ReopenGap}
	r.commit(entry, func(_ directory.L1Repaired, err error) {
		if err == nil {
			then()
			return
		}
		r.warn(r.id, err)
		r.After(reopenRetryInterval, func() { r.reopenGap(then) })
	})
}
