// Package heal repairs what the directory knows of L2 after events of MP servers were lost.
//
// The leader lists each pool that may be incomplete at a server that mounts it, page by page,
// and puts the differences into the log: keys that are listed and unknown are added, keys that
// are known and not listed are removed. What events have changed since the listing began is left
// alone, and that is decided as the entries are applied (directory.Repair), so an event can never
// be undone, whoever is slow. A new leader begins anew, and ends what the old one has begun.
//
// Servers with different buckets seem to share one pool. Before anything is removed from a shared
// one, the other servers that have it are asked, and those with another bucket list it, too.
//
// A server that is unverified after a restore is never listed. Before placements are removed, the leader
// commits a barrier and checks that every listing came from a registration that is still current.
//
// One pool is repaired at a time. The next attempt for the same one waits longer each time, also
// after a success: a server that keeps losing events is not listed all the time.
//
// L1 cannot be listed. What is lost of it stays incomplete until the server restarts.
//
// Callers: internal/app runs a Healer's task in the leader; coordinator/api shows its passes.
package heal
