package heal

import (
	"context"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file turns what an L1 repair has inferred about the resident keys into log entries.

// maxCorrectionConflicts is the number of rejected log entries after which an L1 repair stops correcting the index
// until its next GET /status request. An entry is rejected if another batch of the server's cache events was applied
// after the entry was computed.
const maxCorrectionConflicts = 8

// correctIndex commits Raft log entries that correct the index of one MP server's L1. c is the inference, from cache
// events and key counts, about which keys the L1 holds.
//
// correctIndex scans the index at most once for up to maxKeysPerScan keys that cannot be resident, and removes those
// keys. Any further stale keys remain until a later call. If the resident keys are known exactly, correctIndex then
// adds the missing keys and proposes to close the event gap (the mark that the index is incomplete). The state machine
// closes the gap only if the number of indexed keys equals the inferred number of resident keys.
//
// Before each entry, correctIndex applies the server's queued batches of cache events and repeats the inference. The
// state machine rejects an entry if, for example, another batch of the server was applied after the entry was computed.
//
// correctIndex stops when no further entry can be built, when the inference no longer allows corrections, when the
// proposal to close the gap has been applied, or after maxCorrectionConflicts rejected entries. correctIndex returns
// the latest inference, and whether the gap was closed.
func (r *l1Repair) correctIndex(ctx context.Context,
	c residencyInference) (_ residencyInference, closed bool, err error) {
	stale, err := r.findStaleKeys(ctx, c)
	if err != nil {
		return c, false, err
	}
	for conflicts := 0; conflicts < maxCorrectionConflicts; {
		r.applyQueuedBatches()
		c = r.inferResidentKeys()
		if c.kind != inferredSuperset && c.kind != inferredExactSet {
			break
		}
		stale = slices.DeleteFunc(stale, func(k indexedKey) bool { return r.tracker.mayBeResident(c, k.Key) })
		entry, removed := r.nextCorrection(c, stale)
		if entry.Change == directory.KeepGap && removed == 0 && len(entry.Add.Runs) == 0 {
			break
		}
		result, err := r.commitCorrection(ctx, entry)
		switch {
		case err != nil:
			return c, false, err
		case !result.Applied:
			conflicts++
		case entry.Change == directory.CloseGap:
			return c, result.Closed, nil
		default:
			stale = stale[removed:]
		}
	}
	return c, false, nil
}

// findStaleKeys returns up to maxKeysPerScan stale keys: keys that the index lists in the server's L1, but that cannot
// be resident according to c. It skips the scan of the index if the index's key count shows that there are no such
// keys.
//
// c is the repair's inference, from cache events and key counts, about which keys the server's L1 holds.
func (r *l1Repair) findStaleKeys(ctx context.Context, c residencyInference) ([]indexedKey, error) {
	indexed, _ := r.partitionSurvivorsByIndexed(c)
	if r.directory.Chunks().L1Keys(r.id) == int64(len(r.tracker.keys.stored)+len(indexed)) {
		return nil, nil
	}
	return r.scanner.find(ctx, r.id, func(key chunks.Key) bool { return !r.tracker.mayBeResident(c, key) })
}

// partitionSurvivorsByIndexed divides c.survivors, the keys presumed to have been in the server's L1 since before the
// repair began to follow its cache events, into those that the index lists in the server's own L1 and those that are
// missing there.
func (r *l1Repair) partitionSurvivorsByIndexed(c residencyInference) (indexed, missing []*survivorCandidate) {
	table := r.directory.Chunks()
	inOwnL1 := func(p chunks.Placement) bool { return p.Instance == r.id && p.Tier == chunks.L1 && !p.Shared }
	var entry chunks.Entry
	for _, survivor := range c.survivors {
		if table.Find(survivor.key, &entry) && slices.ContainsFunc(entry.Placements, inOwnL1) {
			indexed = append(indexed, survivor)
		} else {
			missing = append(missing, survivor)
		}
	}
	return indexed, missing
}

// nextCorrection builds the next log entry that corrects the index of an MP server's L1. While there are stale keys
// (indexed but not resident), the entry removes the leading ones that share a backend and fit into one entry, and
// removed is their number.
//
// Otherwise, if c (the inference about which keys the L1 holds) is exact, the entry adds the resident keys that the
// index lacks, as far as they fit and the directory accepts their tags. If the index lacks none, the entry closes the
// event gap. In all other cases the entry is empty, because an access event alone does not prove that a key is
// resident.
//
// An event gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Repair) nextCorrection(c residencyInference, stale []indexedKey) (entry directory.L1Repair, removed int) {
	entry = directory.L1Repair{Stream: r.stream.StreamRef, Backend: r.tracker.backend}
	var keys keyBatch
	if len(stale) > 0 {
		entry.Backend = stale[0].backend
		for removed < len(stale) && stale[removed].backend == entry.Backend && !keys.full() {
			keys.add(stale[removed].Key, 0)
			removed++
		}
		entry.Remove = keys.take()
		return entry, removed
	}
	if c.kind != inferredExactSet {
		return entry, 0
	}

	_, missing := r.partitionSurvivorsByIndexed(c)
	for _, survivor := range missing {
		family, _ := survivor.key.Family()
		if !keys.full() && r.directory.AdmitFamily(&family, 1) {
			keys.add(survivor.key, chunks.SizeKept)
		}
	}
	entry.Add = keys.take()
	if len(missing) == 0 {
		entry.Change = directory.CloseGap
		entry.ResidentKeys = int64(len(r.tracker.keys.stored) + len(c.survivors))
	}
	return entry, 0
}

// commitCorrection commits one log entry that corrects the index of an MP server's L1 or changes its event gap, and
// returns whether the state machine applied it and closed the event gap.
//
// An event gap is the mark that some of a server's cache events were lost, so that the index of its L1 may be wrong.
func (r *l1Repair) commitCorrection(ctx context.Context, entry directory.L1Repair) (directory.L1Repaired, error) {
	result, err := r.commit(ctx, coordinator.EncodeL1Repair(entry))
	if err != nil {
		return directory.L1Repaired{}, err
	}
	return coordinator.DecodeL1Repaired(result)
}

// reopenIfReportsWereDelayed verifies an L1 repair that was completed on the assumption that an idle server had
// reported all of its cache events. idle is the GET /status response on which that assumption rested. The method blocks
// until the server's next batch of events arrives or ctx ends. If that batch was sent before idle was taken, it commits
// an entry that marks the index as incomplete again, and retries until that succeeds or ctx ends.
//
// It returns without a change if idle is nil, if a server timestamp is unknown, or if events were lost or the server
// re-registered since idle was requested.
func (r *l1Repair) reopenIfReportsWereDelayed(ctx context.Context, idle *statusSample) {
	if idle == nil || idle.ServerTime.IsZero() {
		return
	}
	for ctx.Err() == nil {
		r.feed.refresh(r.directory, r.id)
		update, ok := r.feed.takeUnlessInterruptedSince(idle.requested)
		if !ok {
			return
		}
		if len(update.batches) == 0 {
			r.waitForBatch(ctx, slowSampleInterval)
			continue
		}
		sent := update.batches[0].sent
		if sent == 0 || int64(sent) >= idle.ServerTime.UnixMicro() {
			return
		}
		entry := directory.L1Repair{Stream: r.stream.StreamRef, Change: directory.ReopenGap}
		for range backoff.Attempts(ctx, time.Second, time.Minute) { // The entry is idempotent.
			_, err := r.commitCorrection(ctx, entry)
			if err == nil || ctx.Err() != nil {
				return
			}
			r.opts.Logger.Warn("cannot mark the index of an MP server's L1 as incomplete after delayed cache events; "+
				"will retry", "server", r.id, "error", err)
		}
		return
	}
}
