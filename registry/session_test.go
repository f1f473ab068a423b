package registry

import "testing"

// TestSession_SurvivesClockCatchUp tests that a session does not expire early while the registry's time catches up
// after an idle night, at one minute per liveness report. A retried batch must still be recognized half an hour later.
func TestSession_SurvivesClockCatchUp(t *testing.T) {
	r, id := New(Options{}), SessionID{1}
	const morning = 11 * hour
	reportLiveness := func(from, to Micros) {
		for at := from; at < to; at += 5 * second {
			r.ApplyLivenessReport(LivenessReport{At: at})
		}
	}
	r.ApplyLivenessReport(LivenessReport{At: hour})
	r.AcceptBatch(id, 1)
	reportLiveness(morning, morning+hour/2)
	if r.AcceptBatch(id, 1) {
		t.Error("AcceptBatch() = true for a duplicate, want false")
	}
	reportLiveness(morning+hour/2, morning+3*hour)
	if n := r.Totals().Sessions; n != 0 {
		t.Errorf("got %d sessions after two idle hours, want 0", n)
	}
}
