package simulation

import (
	"fmt"
	"slices"
)

// The best-effort invariants. LMCache's event stream has no barrier, so a fault can break them, at the cost of a
// recomputation or a repeated purge. All other invariants are strict.
const (
	keepsLastCopy     = "no job deletes a last copy"
	drainIsAccurate   = "no drain overstates"
	indexIsExact      = "an index marked complete is exact"
	noEarlyEviction   = "nothing is deleted below its limit and quota"
	purgeEndsVerified = "one purge ends verified"
)

var bestEffort = []string{keepsLastCopy, drainIsAccurate, indexIsExact, noEarlyEviction, purgeEndsVerified}

// verdict records the invariants that a run has violated.
type verdict struct {
	// faultInjected is true once a random run has injected a fault. Until then, and in scripted tests, every invariant
	// is strict.
	faultInjected bool
	// violation describes the first strict violation, which ends the run.
	violation string
	// lapses describes the first violation of each best-effort invariant. The run continues after those, so that they
	// cannot hide a strict one.
	lapses map[string]string
}

// violate records the violation of an invariant.
func (w *world) violate(invariant, format string, args ...any) {
	if w.violation != "" || w.lapses[invariant] != "" {
		return
	}
	message := fmt.Sprintf("violation of %q at %.3fs: %s", invariant, w.now.Seconds(), fmt.Sprintf(format, args...))
	if w.faultInjected && slices.Contains(bestEffort, invariant) {
		w.lapses[invariant] = message
	} else {
		w.violation = message
	}
	w.tracef("%s", message)
	if w.layout != nil {
		w.layout.traceIndex()
	}
}
