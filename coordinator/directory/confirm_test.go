package directory

import (
	"testing"
	"time"
)

func TestConfirm_NeedsProofOfPresenceAndPermanence(t *testing.T) {
	epoch := StreamEpoch{RegistrationID: 1, Incarnation: 1, LostBatches: 2, FirstReportFound: true}
	earlier := epoch
	earlier.LostBatches = 1
	// seen returns the evidence for a copy that the job has only seen reported. baseline and fewest count the server's
	// temporary copies: before the prefetch, and at their lowest since the copy was first seen.
	seen := func(age time.Duration, baseline, fewest int64) Evidence {
		return Evidence{Age: age, Baseline: baseline, FewestTemporary: fewest}
	}
	// loaded adds the evidence that the job's own prefetch has loaded the copy during an epoch.
	loaded := func(e Evidence, in StreamEpoch) Evidence {
		e.Prefetched = true
		e.NewCopy = true
		e.Epoch = in
		return e
	}
	proof := loaded(seen(time.Hour, 0, 0), epoch)

	for _, test := range []struct {
		name     string
		server   CopyState
		evidence Evidence
		want     CopyState
	}{
		{"no temporary copies", CopyConfirmed, seen(ReportLag, 5, 0), CopyConfirmed},
		{"too young for a report", CopyConfirmed, seen(ReportLag-1, 0, 0), CopyMaybeTemporary},
		{"always some temporary copies", CopyConfirmed, seen(time.Hour, 5, 1), CopyMaybeTemporary},
		{"no sample is old enough", CopyConfirmed, seen(time.Hour, 0, UnknownCount), CopyMaybeTemporary},
		{"no status, young", CopyConfirmed, seen(ReportLag, UnknownCount, UnknownCount), CopyMaybeTemporary},
		{"no status, old", CopyConfirmed, seen(BlindObservation, UnknownCount, UnknownCount), CopyPresumed},
		{"no status, loaded", CopyConfirmed, loaded(seen(ReportLag, UnknownCount, UnknownCount), epoch), CopyConfirmed},
		{"loaded, count as before", CopyConfirmed, loaded(seen(BusyObservation, 5, 5), epoch), CopyConfirmed},
		{"loaded, count as before, young", CopyConfirmed, loaded(seen(ReportLag, 5, 5), epoch), CopyMaybeTemporary},
		{"loaded, count has risen", CopyConfirmed, loaded(seen(time.Hour, 5, 6), epoch), CopyMaybeTemporary},
		{"gap, only reported", CopyUnproven, seen(time.Hour, 0, 0), CopyUnproven},
		{"gap, prefetched before the last loss", CopyUnproven, loaded(seen(time.Hour, 0, 0), earlier), CopyUnproven},
		{"gap, prefetched since", CopyUnproven, proof, CopyConfirmed},
		{"suspect", CopySuspect, proof, CopySuspect},
		{"drained", CopyDraining, proof, CopyDraining},
		{"multi-node engine", CopyShard, proof, CopyShard},
		{"restored", CopyAbsent, proof, CopyAbsent},
	} {
		if got := (Standing{State: test.server, Epoch: epoch}).Confirm(test.evidence); got != test.want {
			t.Errorf("%s: got the state %d, want %d", test.name, got, test.want)
		}
	}
}
