// Package companion defines how a local snapshot shares bulk data with a store on the same disk, instead of copying it.
//
// Such a snapshot has a second file, its companion, which refers to the data in the store. The store keeps that data
// for as long as the snapshot exists. A snapshot that leaves the replica is completed with the data on the way out. See
// cluster/DESIGN.md#the-disk-internaldisk-snapshotsgo.
package companion

import (
	"io"
)

const (
	// FileName is the name of the companion file in a snapshot's directory.
	FileName = "prefixes.idx"
	// UnfinishedSuffix ends the name of a snapshot's directory until the snapshot is complete.
	UnfinishedSuffix = ".tmp"
)

// Store is the store that companion files refer to. A snapshot is identified by the final path of its directory.
type Store interface {
	// Recover allows the store to write, once the data directory is locked. The store keeps the data that the snapshots
	// in snapshotsDir refer to, and frees the rest.
	Recover(snapshotsDir string) error
	// Release ends all writes, before the data directory is unlocked.
	Release() error
	// Prune frees the data that only deleted snapshots refer to.
	Prune()
	// OpenContent returns the data that a snapshot refers to, as a continuation of its plane's state, and the size of
	// that data. The content remains readable if the snapshot is deleted.
	OpenContent(snapshot string) (content io.ReadCloser, size int64, err error)
	// TakeSnapshotHint reports whether the store has copied much data from a complete snapshot since the last call, so
	// that a new snapshot would save disk space and startup time.
	TakeSnapshotHint() bool
}

// Sink is a raft.SnapshotSink that can have a companion file.
type Sink interface {
	// WriteCompanion creates the companion file, calls write to fill it, and syncs it.
	WriteCompanion(write Writer) error
}

// Source is a reader of a snapshot that has a companion file. It yields the complete snapshot unless ReadLocally is
// called.
type Source interface {
	// ReadLocally makes the reader omit the data that the companion file refers to. It must be called before the first
	// read.
	ReadLocally() (snapshot string)
}

// Writer writes the companion file of a snapshot. The data that the companion file refers to is durable when it returns
// nil.
type Writer = func(snapshot string, w io.Writer) error
