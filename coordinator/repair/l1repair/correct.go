package l1repair

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/keybatch"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file turns an inference into log entries.

const (
	// maxCorrectionConflicts is the number of rejected entries after which a repair waits for its next iteration. An
	// entry is rejected if another batch of the server was applied after it was computed.
	maxCorrectionConflicts = 8
	// reopenRetryInterval is the delay before another attempt to reopen a gap.
	reopenRetryInterval = 5 * time.Second
)

// correction is the outcome of an attempt to correct the index.
type correction struct {
	inferred  inference // the latest one
	closedGap bool
}

// correct removes stale keys from the index. If the resident keys are known exactly, it also adds the missing ones and
// closes the gap. It commits one entry at a time, each from a new inference that includes the latest batches.
func (r *repair) correct(t *plan.Task, server directory.Server, inferred inference) (correction, error) {
	stale := r.findStaleKeys(t, inferred)
	conflicts := 0
	overflowChecked := false
	for {
		r.applyQueuedBatches()
		inferred = r.infer()
		if !inferred.allowsCorrections() || conflicts == maxCorrectionConflicts {
			return correction{inferred: inferred}, nil
		}
		stale = slices.DeleteFunc(stale, func(k indexedKey) bool { return r.tracker.mayBeResident(inferred, k.Key) })
		entry, removed := r.nextCorrection(inferred, stale)
		if entry.Change == directory.KeepGap && removed == 0 && len(entry.Add.Runs) == 0 {
			return correction{inferred: inferred}, nil
		}
		if entry.Change == directory.CloseGap && !overflowChecked {
			if restarted, err := r.checkOverflow(t, server); restarted || err != nil {
				return correction{}, err
			}
			overflowChecked = true
			continue
		}
		switch result, err := commit(t, entry); {
		case err != nil:
			return correction{}, err
		case !result.Applied:
			conflicts++
		case entry.Change == directory.CloseGap:
			return correction{inferred: inferred, closedGap: result.Closed}, nil
		default:
			stale = stale[removed:]
		}
	}
}

// findStaleKeys returns keys that the index lists in the server's L1, but that cannot be resident.
func (r *repair) findStaleKeys(t *plan.Task, inferred inference) []indexedKey {
	indexed, _ := r.partitionSurvivors(inferred)
	if r.Directory.Chunks().L1Keys(r.id) == int64(len(r.tracker.keys.stored)+len(indexed)) {
		return nil // The count shows that no key is stale.
	}
	return r.scan(t, r.id, func(key chunks.Key) bool { return !r.tracker.mayBeResident(inferred, key) })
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

func commit(t *plan.Task, entry directory.L1Repair) (directory.L1Repaired, error) {
	proposal := &plan.Propose{Entry: mpfsm.EncodeL1Repair(entry)}
	t.Do(proposal)
	if proposal.Err != nil {
		return directory.L1Repaired{}, proposal.Err
	}
	return mpfsm.DecodeL1Repaired(proposal.Result)
}

// reportsWereDelayed checks a repair's assumption that an idle server had reported all of its events. It waits for the
// server's next batch, and returns true if that was sent before the sample idle, by the server's own clock, or if that
// clock has been set. idle is nil if the repair made no such assumption.
func (r *repair) reportsWereDelayed(t *plan.Task, idle *statusSample) bool {
	if idle == nil || idle.ServerTime.IsZero() {
		return false
	}
	for {
		r.feed.refresh(r.Now())
		update, continues := r.feed.takeUnlessInterruptedSince(idle.requested)
		if !continues {
			return false
		}
		if len(update.batches) > 0 {
			sample := idle.asEvidence()
			next := update.batches[0].asEvidence()
			return sample.Follows(next) || sample.Contradicts(next)
		}
		r.awaitBatch(t, r.feed, slowSampleInterval)
	}
}

// reopenGap retries its entry, which is idempotent, until it is committed.
func (r *repair) reopenGap(t *plan.Task) {
	for {
		_, err := commit(t, directory.L1Repair{Stream: r.stream.StreamRef, Change: directory.ReopenGap})
		if err == nil {
			return
		}
		r.warn(r.id, err)
		t.Sleep(reopenRetryInterval)
	}
}
