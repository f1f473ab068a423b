package simulation

import (
	"maps"
	"math"
	"slices"
	"testing"
)

// expectedCoverage is the share of runs in which each thing happens, rounded down. Without such a check, a coordinator
// that fails every job would satisfy all invariants.
var expectedCoverage = map[string]float64{
	"P2P loads that timed out":                        0.10,
	"P2P lookups that timed out":                      0.50,
	"backlogs of reports":                             0.65,
	"clock jumps of a replica":                        0.45,
	"clock jumps of a server":                         0.45,
	"damaged token records that a job read":           0.30,
	"disconnected engines":                            0.40,
	"drain done":                                      0.85,
	"drain verdicts checked":                          0.85,
	"drains of objects that the index never saw":      0.30,
	"drains that left objects unsaved":                0.35,
	"drains that saved everything":                    0.65,
	"drains that continued an account":                0.10,
	"drains that relied on their own disk":            0.10,
	"duplicated reports":                              0.50,
	"entries that a planner repeated":                 0.50,
	"evictions while the tenant had pins":             0.65,
	"hanging prefetches":                              0.40,
	"jobs that succeeded under a new leader":          0.60,
	"keys that scans added":                           0.20,
	"late deletes":                                    0.45,
	"late reports":                                    0.25,
	"leader changes":                                  0.70,
	"leaders that started from a snapshot":            0.40,
	"locked keys skipped by deletes":                  0.15,
	"lost cache events":                               0.90,
	"lost reports":                                    0.90,
	"lost requests":                                   0.65,
	"lost responses":                                  0.70,
	"move done":                                       0.80,
	"objects deleted by jobs":                         0.80,
	"objects evicted by a limit":                      0.20,
	"objects that expired":                            0.20,
	"pools below their limit while another was above": 0.15,
	"objects evicted by a quota":                      0.65,
	"objects evicted from a full L1":                  0.90,
	"partitions":                                      0.45,
	"periods of delayed reports":                      0.45,
	"periods of lost reports":                         0.85,
	"pins and leases that ended":                      0.95,
	"prefetches rejected for a missing engine":        0.20,
	"probes of the L1 repair":                         0.10,
	"repaired indexes checked":                        0.25,
	"scanned disks checked":                           0.35,
	"server restarts":                                 0.85,
	"servers that expired":                            0.20,
	"slow disks":                                      0.45,
	"slow links":                                      0.60,
	"temporary copies":                                0.95,
	"warm done":                                       0.60,
	"warm-ups that copied objects":                    0.40,
}

// minCoverageRuns is the fewest runs for which coverage is checked.
const minCoverageRuns = 60

// coverageThreshold is half of the expected number of runs. With few runs, it is three standard deviations below the
// expectation if that is lower, but always at least 1.
func coverageThreshold(share float64, runs int) int {
	expected := share * float64(runs)
	return max(1, int(min(expected/2, expected-3*math.Sqrt(expected*(1-share)))))
}

func checkCoverage(t *testing.T, runsWith map[string]int, runs, minRuns int, expected map[string]float64) {
	if testing.Verbose() {
		for _, what := range slices.Sorted(maps.Keys(runsWith)) {
			t.Logf("%-55s in %5d of %d runs", what, runsWith[what], runs)
		}
	}
	if runs < minRuns {
		return
	}
	for what, share := range expected {
		if want := coverageThreshold(share, runs); runsWith[what] < want {
			t.Errorf("%s: in %d of %d runs, want at least %d", what, runsWith[what], runs, want)
		}
	}
}
