// Package disk implements a replica's durable storage: the data directory with the node and cluster IDs, Raft's log and
// vote, the snapshots, and the ID of the newest committed entry.
//
// Files are replaced atomically, and are durable when a call returns. Unreadable data causes an error that names the
// file and gives a remedy. It never causes a panic, and the replica never silently starts empty.
//
//   - datadir.go: the directory, and what is in it
//   - logstore.go: raft's log, in bbolt or raft-wal; watchedstore.go reports a disk that fails or hangs
//   - snapshotfiles.go: the snapshots; committed.go: the newest committed entry
//   - peers.go: the members that an operator lists after a quorum was lost
//   - prepare.go: a new directory from a backup; inspect.go: the directory of a stopped replica
//
// Package cluster opens the directory when a replica starts, and runs raft on it. kvctrld's restore
// and inspect commands come through cluster's NewDir and ReadDir.
package disk
