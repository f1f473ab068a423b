package jobs

import (
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// This file is the destructive step of a move.

const (
	// maxCheckDelay is how much longer than expected the last check of the target may take.
	maxCheckDelay = 2 * directory.ReportLag
	// lockedRetriesPerCheck is how many deletes of locked keys may rely on one check of the target.
	lockedRetriesPerCheck = 3
)

// leaveSource claims the source, checks the target once more, and deletes the prompt from the source.
func (m *move) leaveSource(t *plan.Task) error {
	if err := m.claimSource(t); err != nil {
		return err
	}
	if err := m.checkTarget(t); err != nil {
		return err
	}
	return m.deleteFromSource(t)
}

// claimSource records in the job that the move is about to delete from the source. The claim is rejected while it
// conflicts with another move, so that two moves cannot delete each other's copies.
func (m *move) claimSource(t *plan.Task) error {
	for {
		for m.targetMayStillDelete() {
			m.waitingFor = Quote(m.target.ID) +
				" may still execute an earlier move's delete, to which it did not respond"
			if err := m.pause(t, pollInterval); err != nil {
				return err
			}
		}
		m.progress.ClaimsSource = true
		switch verdict, err := m.trySaveStatus(t); {
		case err != nil:
			return err
		case verdict != directory.JobApplied:
			m.progress.ClaimsSource = false
			m.waitingFor = "another move is deleting the prompt from " + Quote(m.target.ID)
			if err := m.pause(t, pollInterval); err != nil {
				return err
			}
		case !m.targetMayStillDelete(): // A conflicting move may have ended between the check and the claim.
			return nil
		}
	}
}

// targetMayStillDelete reports whether the target may yet execute a delete of a move that has finished.
func (m *move) targetMayStillDelete() bool {
	m.lateDeletes = m.lateDeletes.update(m.Directory, m.Now())
	return m.lateDeletes.pending(m.Directory, m.target.ID, m.Now())
}

// checkTarget asks the target itself whether it still has the prompt. The last report of an idle server may be lost
// without a trace, and another move may have deleted from the target until the claim.
func (m *move) checkTarget(t *plan.Task) error {
	began := m.Now()
	if err := m.loadWithoutDelay(t); err != nil {
		return err
	}
	if m.streams.sampleOne(t, m.target).TemporaryKeys == 0 {
		return nil
	}
	// That prefetch also succeeds with a temporary copy that has just replaced the confirmed one. The report of the
	// confirmed copy's delete would then still be in flight, so the target must be current again.
	m.loadBegan = began
	return m.pause(t, directory.ReportLag)
}

// loadWithoutDelay repeats load if it takes longer than expected, because its result may have been held up and be
// outdated. If the repetition takes just as long, the target is merely slow.
func (m *move) loadWithoutDelay(t *plan.Task) error {
	for {
		began := m.Now()
		if err := m.load(t); err != nil {
			return err
		}
		took := m.Since(began)
		if took <= m.expectedCheckTime+maxCheckDelay {
			return nil
		}
		m.expectedCheckTime = took
		m.waitingFor = Quote(m.target.ID) + " is too slow to confirm that it still has the prompt"
		if err := m.checkpoint(t); err != nil {
			return err
		}
	}
}

// deleteFromSource deletes the chunks whose copies on the target are confirmed. It retries locked keys, and those that
// stay locked count as skipped.
func (m *move) deleteFromSource(t *plan.Task) error {
	m.progress.DeleteStarted = true
	if err := m.saveStatus(t); err != nil {
		return err
	}
	counts := deleteCounts{before: m.progress.DeletedKeys}
	for round := 1; ; round++ {
		locked, err := m.sendDelete(t, &counts)
		if err != nil || locked == 0 || round > lockedRetries {
			return err
		}
		if err := m.sleep(t, lockedRetryInterval); err != nil {
			return err
		}
		// The target may evict the prompt meanwhile and lose the report. The source then keeps the remaining keys.
		if round%lockedRetriesPerCheck == 0 && !m.targetHasPrompt(t) {
			return nil
		}
	}
}

// deleteCounts are the totals of a delete and its retries.
type deleteCounts struct {
	before  int64 // keys that earlier attempts of the move have deleted
	planned int64 // the most keys that one request has carried
	deleted int64
	kept    int64 // keys whose copies on the target are not confirmed
}

// sendDelete sends one delete to the source, and updates the progress. It returns the number of locked keys.
func (m *move) sendDelete(t *plan.Task, counts *deleteCounts) (locked int64, err error) {
	decide := func() (plan.Deletion, error) {
		keys, kept, err := m.deletableKeys()
		counts.planned = max(counts.planned, int64(len(keys)))
		counts.kept = kept
		return plan.Deletion{Keys: keys, Tier: "l1", Force: new(false)}, err
	}
	for range m.requestAttempts(t) {
		source, _ := m.Directory.Server(m.source)
		request := &plan.Delete{Server: source}
		t.Delete(request, decide)
		counts.deleted = min(counts.deleted+request.Deleted, counts.planned)
		m.progress.DeletedKeys = counts.before + counts.deleted
		m.progress.SkippedKeys = counts.kept + request.Skipped

		err = request.Err
		failed, isRequestErr := errors.AsType[*plan.Error](err)
		if !isRequestErr {
			return request.Skipped, err
		}
		// Only a failed connection is retried. The source may still execute a delete to which it has not responded, and
		// the failure of this move is what makes later moves wait for that.
		if failed.Failure != plan.Unreachable || failed.Withheld {
			break
		}
	}
	return 0, fmt.Errorf("%s has the prompt, but the delete on %s failed: %w", Quote(m.target.ID), Quote(m.source), err)
}

// targetHasPrompt reports whether a single prefetch finds the whole prompt on the target in the expected time.
func (m *move) targetHasPrompt(t *plan.Task) bool {
	result, err := m.prefetch(t, m.target, m.request, m.expectedCheckTime+maxCheckDelay)
	return err == nil && result.FoundAll()
}

// deletableKeys returns the source's keys whose copies on the target are confirmed now, and the number of its other
// keys of the prompt. It is called after each barrier of the gate.
func (m *move) deletableKeys() (keys []chunks.Key, kept int64, err error) {
	if err := m.refresh(); err != nil {
		return nil, 0, err
	}
	newState, inheritedState, valid := m.copyStates()
	usable := newState == directory.CopyConfirmed || newState == directory.CopyMaybeTemporary
	process, _ := m.Directory.ProcessState(m.job.Move.Target)
	if !valid || !usable || process != directory.ProcessRunning || !m.targetReportedAll() {
		return nil, 0, errEvidenceLost
	}
	for i, chunk := range m.chunks {
		state := inheritedState
		if chunk.origin == loadedByMove {
			state = newState
		}
		if held := m.keysInL1(m.source, i); state == directory.CopyConfirmed {
			keys = append(keys, held...)
		} else {
			kept += int64(len(held))
		}
	}
	return keys, kept, nil
}
