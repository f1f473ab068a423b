package simulation

import "testing"

func TestLayouts(t *testing.T) {
	runsWith, runs := runSeeds(t, "sim-layouts", 120, minLayoutRuns, runLayoutScenario)
	checkCoverage(t, runsWith, runs, minLayoutRuns, map[string]float64{
		"purges that were verified":         0.25,
		"layouts that a purge can inspect":  0.15,
		"objects deleted by purges":         0.80,
		"objects evicted by a limit":        0.35,
		"objects evicted by a quota":        0.12,
		"objects that expired":              0.15,
		"undeclared stores":                 0.35,
		"stores of a second fleet":          0.35,
		"stores with failing deletes":       0.18,
		"sidecars with the wrong directory": 0.12,
		"servers replaced under a new ID":   0.30,
	})
}

// minLayoutRuns is the number of runs in the short form, and the fewest for which coverage is checked.
const minLayoutRuns = 40
