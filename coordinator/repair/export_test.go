package repair

// For the tests that run on the simulation, which imports this package.
const (
	MaxPoolBackoff    = maxPoolBackoff
	MaxSamples        = maxSamples
	MaxScanTurn       = maxScanTurn
	PoolCheckInterval = poolCheckInterval
	RecheckInterval   = recheckInterval
)

var RepairInProgress = repairInProgress
