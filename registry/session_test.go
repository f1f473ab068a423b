package registry

import "testing"

// Nobody said anything for a night, so there were no leases. In the morning the registry's
// time makes up for it, a minute with each lease. A replica that is cut off for half an hour
// then must still be recognized when it repeats its last batch.
func TestSession_CatchingUpIsNotSilence(t *testing.T) {
	r, id := New(Options{}), SessionID{1}
	const morning = 11 * hour
	leases := func(from, to Micros) {
		for at := from; at < to; at += 5 * second {
			r.ApplyLivenessReport(LivenessReport{At: at})
		}
	}
	r.ApplyLivenessReport(LivenessReport{At: hour})
	r.AcceptBatch(id, 1)
	leases(morning, morning+hour/2)
	if r.AcceptBatch(id, 1) {
		t.Error("a batch is applied again after half an hour")
	}
	leases(morning+hour/2, morning+3*hour)
	if n := r.Totals().Sessions; n != 0 {
		t.Errorf("%d sessions are remembered after two hours of silence, want none", n)
	}
}
