package jobs

import (
	"errors"
	"fmt"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/plan"
)

// This file is the destructive step of a move.

const (
	// maxCheckDelay is how much longer than expected the last check of the target may take.
	maxCheckDelay = 2 * directory.ReportLag
	// lockedRetriesPerCheck is how many deletes of locked keys may rely on one check of the target.
	lockedRetriesPerCheck = 3
)

// errEvidenceLost vetoes a delete because the target has deleted a chunk, lost events or become unusable.
var errEvidenceLost = errors.New("the target's copy is no longer confirmed")

// leaveSource claims the source, checks the target once more, and deletes the prompt from the source.
func (m *move) leaveSource() {
	m.claimSource(func() {
		// The last report of an idle server may be lost without a trace, and another move may have deleted from the
		// target until the claim. So ask the target itself once more.
		checkBegan := m.Now()
		m.checkTarget(func() {
			m.sampleTarget(func(status *plan.Status) {
				if status.TemporaryKeys == 0 {
					m.deleteFromSource()
					return
				}
				// That prefetch also succeeds with a temporary copy that has just replaced the confirmed one. The
				// report of the confirmed copy's delete would then still be in flight, so the target must be current
				// again.
				m.loadBegan = checkBegan
				m.pause(directory.ReportLag, m.deleteFromSource)
			})
		})
	})
}

// checkTarget calls then once a prefetch has found the whole prompt. A result that takes longer than expected may have
// been held up and be outdated, so the check is repeated. If that takes just as long, the target is merely slow.
func (m *move) checkTarget(then func()) {
	began := m.Now()
	m.load(func() {
		took := m.Since(began)
		if took <= m.expectedCheckTime+maxCheckDelay {
			then()
			return
		}
		m.expectedCheckTime = took
		m.waitingFor = Quote(m.target.ID) + " is too slow to confirm that it still has the prompt"
		m.pause(0, func() { m.checkTarget(then) })
	})
}

// claimSource records in the job that the move is about to delete from the source. The claim is rejected while it
// conflicts with another move, so that two moves cannot delete each other's copies.
func (m *move) claimSource(then func()) {
	again := func(reason string) {
		m.waitingFor = reason
		m.pause(pollInterval, func() { m.claimSource(then) })
	}
	if m.targetMayStillDelete() {
		again(Quote(m.target.ID) + " may still execute an earlier move's delete, to which it did not respond")
		return
	}
	m.progress.ClaimsSource = true
	m.save(func(verdict directory.JobVerdict) {
		switch {
		case verdict != directory.JobApplied:
			m.progress.ClaimsSource = false
			again("another move is deleting the prompt from " + Quote(m.target.ID))
		case m.targetMayStillDelete(): // A conflicting move has ended between the check and the claim.
			m.claimSource(then)
		default:
			then()
		}
	})
}

// targetMayStillDelete reports whether the target may yet execute a delete of a move that has finished.
func (m *move) targetMayStillDelete() bool {
	m.lateDeletes = m.lateDeletes.update(m.Directory, m.Now())
	return m.lateDeletes.pending(m.Directory, m.target.ID, m.Now())
}

// sourceDelete is the state of a move's delete across its retries.
type sourceDelete struct {
	before  int64 // keys that earlier attempts of the move have deleted
	planned int64 // the most keys that one request has carried
	deleted int64
	kept    int64 // keys whose copies on the target are not confirmed
	// lockedRetries counts the repetitions for keys that were locked.
	lockedRetries int
}

// deleteFromSource deletes the chunks whose copies on the target are confirmed, and ends the move. Keys that stay
// locked count as skipped.
func (m *move) deleteFromSource() {
	m.progress.DeleteStarted = true
	m.store(func() { m.sendDelete(&sourceDelete{before: m.progress.DeletedKeys}, m.newRetryBudget()) })
}

func (m *move) sendDelete(d *sourceDelete, budget *retryBudget) {
	source, _ := m.Directory.Server(m.source)
	request := &plan.Delete{Server: source}
	decide := func() (plan.Deletion, error) {
		keys, kept, err := m.deletableKeys()
		d.planned, d.kept = max(d.planned, int64(len(keys))), kept
		return plan.Deletion{Keys: keys, Tier: "l1", Force: new(false)}, err
	}
	m.Delete(request, decide, func() {
		d.deleted = min(d.deleted+request.Deleted, d.planned)
		m.progress.DeletedKeys = d.before + d.deleted
		m.progress.SkippedKeys = d.kept + request.Skipped

		// A delete without a response is not repeated. The source may still execute it, and the failure of this move
		// is what makes later moves wait for that.
		failed, isRequestErr := errors.AsType[*plan.Error](request.Err)
		notSent := isRequestErr && failed.Failure == plan.Unreachable && !failed.Withheld
		switch {
		case notSent && m.retry(budget, func() { m.sendDelete(d, budget) }):
		case isRequestErr:
			m.stop(fmt.Errorf("%s has the prompt, but the delete on %s failed: %w",
				Quote(m.target.ID), Quote(m.source), request.Err))
		case errors.Is(request.Err, errEvidenceLost):
			m.startOver()
		case request.Err != nil:
			m.stop(request.Err)
		case request.Skipped > 0 && d.lockedRetries < lockedRetries:
			d.lockedRetries++
			m.wait(lockedRetryInterval, func() { m.retryLockedKeys(d) })
		default:
			m.finish(nil)
		}
	})
}

// retryLockedKeys repeats the delete. The target may evict the prompt meanwhile and lose the report, so the move
// regularly asks it again, and leaves the remaining keys on the source unless it still has everything.
func (m *move) retryLockedKeys(d *sourceDelete) {
	if d.lockedRetries%lockedRetriesPerCheck != 0 {
		m.sendDelete(d, m.newRetryBudget())
		return
	}
	m.prefetch(m.target, m.request, m.expectedCheckTime+maxCheckDelay, func(result plan.PrefetchResult, err error) {
		if err == nil && result.FoundAll() {
			m.sendDelete(d, m.newRetryBudget())
		} else {
			m.finish(nil)
		}
	})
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
