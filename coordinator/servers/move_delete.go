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
	// A move retries the delete of locked keys lockedRetries times. A P2P read locks the source's keys
	// until shortly after the transfer.
	lockedRetries       = 10
	lockedRetryInterval = 500 * time.Millisecond
	// lateDeleteWindow is how long a delete that has timed out is assumed to be still in progress.
	lateDeleteWindow = 2 * time.Minute
)

// claimSource waits until no other move is deleting the prompt from the target, and records that this
// move is about to delete it from the source.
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
		if err := m.wait(ctx, jobPollInterval); err != nil {
			return err
		}
	}
}

// targetHasUnansweredDelete reports whether an earlier move has recently sent the target a delete and
// received no response. The target may still carry that delete out.
func (m *moveRun) targetHasUnansweredDelete() bool {
	since := nowMicros() - registry.Micros(lateDeleteWindow/time.Microsecond)
	unanswered := m.directory.NewestJobs(func(j *directory.Job) bool {
		return j.Server.ID == m.target.ID && j.MoveProgress.DeleteStarted && j.Result.Cause == causeCodes[NoAnswer] &&
			j.Result.Finished > since
	}, 1)
	return len(unanswered) > 0
}

// deleteFromSource deletes the chunks from the source whose copies on the target are confirmed.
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

// deletableKeys returns the source's keys whose copies on the target are confirmed right now, and the
// number of its other keys. The gate calls it after each barrier.
func (m *moveRun) deletableKeys(ctx context.Context) (keys []chunks.Key, unconfirmed int64, err error) {
	if err := m.refresh(ctx); err != nil {
		return nil, 0, err
	}
	newState, inheritedState, err := m.confirm()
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
