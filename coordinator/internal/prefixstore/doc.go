// Package prefixstore keeps the token IDs and the parent of chunks at one replica.
//
// The prefix tree is in memory (index.go). Token IDs are in a file of fixed-size segments (segments.go). The store is
// derived data and is not covered by the digest: the log and the snapshots make its content durable, and a replica
// rebuilds the store from them when it starts. See coordinator/DESIGN.md, "The prefix store".
//
// Callers: coordinator, coordinator/directory, coordinator/outbox, coordinator/feed, coordinator/servers.
package prefixstore
