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

// This file turns the conclusions of an L1 repair into log entries.

// maxConflicts is how often one step retries an entry that a newer batch has overtaken.
const maxConflicts = 8

// correctIndex makes the index agree with a conclusion, and closes the gap if the conclusion is exact.
// It returns the conclusion on which it acted last.
func (r *l1Repair) correctIndex(ctx context.Context, c l1Conclusion) (_ l1Conclusion, closed bool, err error) {
	stale, err := r.findStaleKeys(ctx, c)
	if err != nil {
		return c, false, err
	}
	for conflicts := 0; conflicts < maxConflicts; {
		r.catchUp()
		c = r.conclude()
		if c.finding != findingSuperset && c.finding != findingExact {
			break
		}
		stale = slices.DeleteFunc(stale, func(k indexedKey) bool { return r.tracker.keeps(c, k.Key) })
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

// findStaleKeys returns keys that the index lists and the conclusion excludes.
func (r *l1Repair) findStaleKeys(ctx context.Context, c l1Conclusion) ([]indexedKey, error) {
	indexed, _ := r.splitSurvivors(c)
	if r.directory.Chunks().L1Keys(r.id) == int64(len(r.tracker.keys.stored)+len(indexed)) {
		return nil, nil
	}
	return r.scanner.find(ctx, r.id, func(key chunks.Key) bool { return !r.tracker.keeps(c, key) })
}

// splitSurvivors divides the survivors of a conclusion by whether the index lists them in the server's L1.
func (r *l1Repair) splitSurvivors(c l1Conclusion) (indexed, missing []*candidate) {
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

// nextCorrection returns the next entry, and how many of the leading stale keys it removes. Keys are
// added only under an exact conclusion, because an access alone does not prove that a key is resident.
func (r *l1Repair) nextCorrection(c l1Conclusion, stale []indexedKey) (entry directory.L1Repair, removed int) {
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
	if c.finding != findingExact {
		return entry, 0
	}

	_, missing := r.splitSurvivors(c)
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

func (r *l1Repair) commitCorrection(ctx context.Context, entry directory.L1Repair) (directory.L1Repaired, error) {
	result, err := r.commit(ctx, coordinator.EncodeL1Repair(entry))
	if err != nil {
		return directory.L1Repaired{}, err
	}
	return coordinator.DecodeL1Repaired(result)
}

// reopenIfReportsWereDelayed checks the assumption that an idle server had reported all of its events. It waits for the
// server's next batch, and reopens the gap if that batch was sent before the status sample was taken.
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
