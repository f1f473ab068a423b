package api

// Worth is the former name of Footprint.
//
// Deprecated: Use Footprint.
type Worth = Footprint
