package simulation

import "testing"

func TestViolate_ToleratesOnlyBestEffortInvariantsAfterAFault(t *testing.T) {
	for _, tt := range []struct {
		invariant                 string
		faultInjected, wantStrict bool
	}{
		{invariant: keepsLastCopy, faultInjected: true, wantStrict: false},
		{invariant: keepsLastCopy, faultInjected: false, wantStrict: true},
		{invariant: "every job ends", faultInjected: true, wantStrict: true},
	} {
		w := newWorld(1, chunkSize, false)
		w.faultInjected = tt.faultInjected
		w.violate(tt.invariant, "detail")
		if strict, lapsed := w.violation != "", len(w.lapses) > 0; strict != tt.wantStrict || lapsed == strict {
			t.Errorf("%q: got %+v, want a strict violation: %t", tt.invariant, w.verdict, tt.wantStrict)
		}
	}
}
