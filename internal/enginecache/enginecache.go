// Package enginecache lets purges search the index of the engines' own caches, which has no exported method for that.
//
// Callers: routers/engines provides the search, and coordinator/api uses it.
package enginecache

// Holding is the number of one tenant's blocks in the caches of one engine.
type Holding struct {
	// Pod is the engine's address, and Model the name under which it serves its model, or "" if that is unknown.
	Pod, Model string
	Blocks     int64
}

// Find returns the engines that hold blocks of a tenant, or of any tenant if salt is nil, sorted by address. It returns
// nil unless index is an *engines.Engines. Package engines sets it.
var Find = func(index any, salt *string) []Holding { return nil }
