package servers

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// This file is the destructive step of a move.

const (
	// lockedRetries is how often a move or drain repeats an L1 delete that skipped locked keys. A P2P read locks the
	// source's keys until shortly after the transfer.
	lockedRetries = 10
	// lockedRetryInterval is the delay before each repetition of an L1 delete that skipped locked keys.
	lockedRetryInterval = 500 * time.Millisecond
	// lateDeleteWindow is how long a delete that has timed out is assumed to be still in progress.
	lateDeleteWindow = 2 * time.Minute
)

// claimSource records in the job that this move is about to delete the prompt from the source. The claim is rejected
// while it conflicts with another job, so that two moves cannot delete each other's copies. The method retries until
// the claim is stored or the move aborts. It also waits while the target may still execute an earlier move's delete.
func (m *moveRun) claimSource(ctx context.Context) error {
	for {
		if !m.targetHasUnansweredDelete() {
			m.progress.ClaimsSource = true
			verdict, err := m.save(ctx)
			if err != nil || verdict == directory.JobApplied {
				return err
			}
			m.progress.ClaimsSource = false
		}
		m.waitingFor = "another move is deleting the prompt from " + Quote(m.target.ID)
		if err := m.sleepAndCheck(ctx, jobPollInterval); err != nil {
			return err
		}
	}
}

// targetHasUnansweredDelete reports whether a move that finished within lateDeleteWindow sent a delete to this
// move's target and received no response. The target may still execute that delete.
func (m *moveRun) targetHasUnansweredDelete() bool {
	since := nowMicros() - registry.Micros(lateDeleteWindow/time.Microsecond)
	unanswered := m.directory.NewestJobs(func(j *directory.Job) bool {
		return j.Server.ID == m.target.ID && j.MoveProgress.DeleteStarted && j.Result.Cause == causeCodes[NoAnswer] &&
			j.Result.Finished > since
	}, 1)
	return len(unanswered) > 0
}

// deleteFromSource deletes from the source's L1 the chunks whose copies on the target are confirmed, and updates the
// counts of deleted and skipped keys. It stores DeleteStarted before the first request. Locked keys are retried up
// to lockedRetries times; keys that stay locked count as skipped and are not an error.
func (m *moveRun) deleteFromSource(ctx context.Context) error {
	m.progress.DeleteStarted = true
	if _, err := m.save(ctx); err != nil {
		return err
	}
	var planned, kept int64
	plan := func() (Deletion, error) {
		keys, unconfirmed, err := m.deletableKeys(ctx)
		planned = max(planned, int64(len(keys)))
		kept = unconfirmed
		return Deletion{Keys: keys, Tier: "l1", Force: new(false)}, err
	}
	source, _ := m.directory.Server(m.source)
	deletedBefore, deleted := m.progress.DeletedKeys, int64(0)
	for retries := 0; ; retries++ {
		result, err := m.deleteWithRetries(ctx, source, plan)
		deleted = min(deleted+result.Deleted, planned)
		m.progress.DeletedKeys = deletedBefore + deleted
		m.progress.SkippedKeys = kept + result.Skipped
		switch {
		case errors.As(err, new(*Error)):
			return fmt.Errorf("%s has the prompt, but the delete on %s failed: %w",
				Quote(m.target.ID), Quote(m.source), err)
		case err != nil || result.Skipped == 0 || retries == lockedRetries:
			return err
		}
		if err := m.sleep(ctx, lockedRetryInterval); err != nil {
			return err
		}
	}
}

// deleteWithRetries calls gate.delete, and repeats the call if the request was not sent. A delete without a response
// is not repeated: the source may still execute it, and the move's failure is what makes later moves wait for that.
func (m *moveRun) deleteWithRetries(ctx context.Context, source directory.Server,
	plan func() (Deletion, error)) (Deleted, error) {
	var deleted int64
	for retries := newRequestRetries(time.Now()); ; {
		result, err := m.gate.delete(ctx, source, plan)
		deleted += result.Deleted
		if !failedWith(err, Unreachable) || errors.Is(err, errGateClosed) || !retries.wait(ctx) {
			return Deleted{Deleted: deleted, Skipped: result.Skipped}, err
		}
	}
}

// deletableKeys returns the source's L1 keys whose copies on the target are confirmed now, and the number of the
// prompt's other keys on the source. It returns errEvidenceLost if the target has left, is unusable or no longer has
// the entire prompt. The gate calls it immediately before each delete request.
func (m *moveRun) deletableKeys(ctx context.Context) (keys []chunks.Key, unconfirmed int64, err error) {
	if err := m.refresh(ctx); err != nil {
		return nil, 0, err
	}
	newState, inheritedState, err := m.targetCopyStates()
	if err != nil {
		return nil, 0, err
	}
	targetUnfit := newState != directory.CopyConfirmed && newState != directory.CopyMaybeTemporary
	if state, _ := m.directory.ProcessState(m.job.Move.Target); state != directory.ProcessRunning || targetUnfit ||
		!m.targetReportedAll() {
		return nil, 0, errEvidenceLost
	}
	for i, inherited := range m.inherited {
		state := newState
		if inherited {
			state = inheritedState
		}
		held := m.keysInL1(m.source, i)
		if state == directory.CopyConfirmed {
			keys = append(keys, held...)
		} else {
			unconfirmed += int64(len(held))
		}
	}
	return keys, unconfirmed, nil
}
