// Package feed exposes the coordinator plane's directory to routers.
//
// A Feed answers prompt lookups (routers.Finder) and streams the placements of chunks (routers.Source).
// Both use this replica's state. Token IDs and parents come from the directory's prefix store.
//
// The package never changes replicated state, and applying the log never waits for it.
//
// DESIGN.md explains the design, and docs/glossary.md defines the terms.
package feed
