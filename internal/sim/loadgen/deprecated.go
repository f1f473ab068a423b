package loadgen

// Deprecated: Use EventStats.
type EventFigures = EventStats

// Deprecated: Use LookupStats.
type LookupFigures = LookupStats

// Deprecated: Use StoreStats.
type StoreFigures = StoreStats
