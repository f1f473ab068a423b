package jobs

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/erasure"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
)

// maxErasureTime is how long a replica that is erasing counts as making progress.
const maxErasureTime = 30 * time.Minute

// erase has every replica erase the unused token IDs, and returns an obstacle for each one that has not confirmed it.
func (p *purger) erase(t *plan.Task) (unerased []purge.Finding, err error) {
	p.progress.Phase = purge.PhaseErase
	if err := p.saveProgress(t); err != nil {
		return nil, err
	}
	if err := p.apply(t, directory.PurgeStep{EraseAt: max(p.timestamp(), 1)}); err != nil {
		return nil, err
	}
	if unerased, err = p.awaitReplicas(t, p.Directory.RequestedErasure()); err != nil {
		return nil, err
	}
	// A copy that was being made during the last delete must have had time to be reported.
	return unerased, p.sleep(t, directory.ReportLag-p.Since(p.lastDeleteAt))
}

// awaitReplicas polls until all replicas have fulfilled a request, or make no progress. It returns the remaining ones.
//
// A retry is not progress, or a replica with a full disk would keep the purge waiting. It may succeed, though, so the
// purge does not give up before the attempt has ended.
func (p *purger) awaitReplicas(t *plan.Task, request int64) ([]purge.Finding, error) {
	began := p.Now()
	progressAt := p.Now()
	erased := map[string]bool{} // A replica that stops after its confirmation stays erased.
	failed := map[string]bool{} // These have failed after the purge ran out of patience.
	for {
		ask := &plan.ConfirmErasure{Request: request}
		t.Do(ask)
		var pending []purge.Finding
		retrying := false
		for _, answer := range ask.Replicas {
			finding := purge.Finding{Reason: purge.ReplicaUnreachable, Subject: answer.Replica, Error: answer.Error}
			switch {
			case erased[answer.Replica]:
				continue
			case answer.State == erasure.Erased:
				erased[answer.Replica] = true
				progressAt = p.Now()
				continue
			case answer.State == erasure.Working && p.Since(began) < maxErasureTime:
				progressAt = p.Now()
			case answer.State == erasure.Failing:
				finding.Reason = purge.ErasureFailed
				failed[answer.Replica] = p.Since(progressAt) >= purgePatience
			case answer.State == erasure.Retrying:
				finding.Reason = purge.ErasureFailed
				if !failed[answer.Replica] && p.Since(began) < maxErasureTime {
					retrying = true
				}
			}
			pending = append(pending, finding)
		}
		stalled := p.Since(progressAt) >= purgePatience && !retrying
		if len(pending) == 0 || stalled {
			return pending, nil
		}
		if err := p.sleep(t, pollInterval); err != nil {
			return nil, err
		}
	}
}
