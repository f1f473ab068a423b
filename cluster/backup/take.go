package backup

import (
	"bytes"
	"context"
	"io"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
)

// Source is a replica that can be backed up. *cluster.Node implements Source.
type Source interface {
	// NodeID returns the replica's ID, or "" while the replica is starting and its ID is not known yet.
	NodeID() string
	// Identity returns the IDs of the replica and its cluster. Unknown fields are empty.
	Identity() cluster.Identity
	// Backup returns a snapshot of the replica's current state.
	Backup(ctx context.Context) (*cluster.Backup, error)
}

// Stream is a backup in progress. Reading the stream yields the header and then the snapshot.
type Stream struct {
	io.Reader
	io.Closer
	Index uint64 // Raft log index of the snapshot
	Size  int64  // total bytes, including the header
}

// Take starts a backup of the replica's current state. The caller must close the stream.
func Take(ctx context.Context, source Source) (*Stream, error) {
	snapshot, err := source.Backup(ctx)
	if err != nil {
		return nil, err
	}
	header := Header{
		ClusterID: snapshot.ClusterID,
		NodeID:    snapshot.NodeID,
		Version:   snapshot.Version,
		Made:      time.Now(),
	}.Append(nil)
	return &Stream{
		Reader: io.MultiReader(bytes.NewReader(header), snapshot),
		Closer: snapshot,
		Index:  snapshot.Index,
		Size:   int64(len(header)) + snapshot.Size,
	}, nil
}
