package evict

// For the tests that run on the simulation, which imports this package.
const (
	LimitInterval = limitInterval
	NewcomerTime  = newcomerTime
)
