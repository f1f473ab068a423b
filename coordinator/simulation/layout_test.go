package simulation

import "testing"

func TestLayouts(t *testing.T) {
	runsWith, runs := runSeeds(t, 120, minLayoutRuns, runLayoutScenario)
	checkCoverage(t, runsWith, runs, minLayoutRuns, map[string]float64{
		"purges that were verified":         0.10,
		"layouts that a purge can inspect":  0.15,
		"objects deleted by purges":         0.80,
		"objects evicted by a limit":        0.35,
		"objects evicted by a quota":        0.12,
		"objects that expired":              0.15,
		"undeclared stores":                 0.15,
		"stores of a second fleet":          0.25,
		"stores with failing deletes":       0.12,
		"stores with the same old files":    0.30,
		"shares with both adapter types":    0.05,
		"cloned disks":                      0.05,
		"snapshots of running disks":        0.02,
		"absent nodes":                      0.10,
		"sidecars without /proc":            0.35,
		"sidecars with the wrong directory": 0.03,
		"servers replaced under a new ID":   0.10,
	})
}

// minLayoutRuns is the number of runs in the short form, and the fewest for which coverage is checked.
const minLayoutRuns = 40
