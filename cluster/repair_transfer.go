package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// This file transfers the snapshot for a repair. Raft sends snapshots only to replicas that are behind, so the
// diverged replica requests it.

const (
	// pathSnapshot returns a new snapshot of the leader. Its query parameter min_index is the index that the snapshot
	// must include, and the response has the snapshot's raft.SnapshotMeta as JSON in headerSnapshot.
	pathSnapshot   = "/cluster/snapshot"
	headerSnapshot = "Kvctrl-Snapshot"

	// snapshotWriteTimeout is how long the leader may take to write the snapshot, and snapshotStallTimeout how long the
	// transfer may make no progress.
	snapshotWriteTimeout = 10 * time.Minute
	snapshotStallTimeout = 30 * time.Second
)

// serveSnapshot handles pathSnapshot.
func (n *Node) serveSnapshot(w http.ResponseWriter, r *http.Request) {
	minIndex, err := strconv.ParseUint(r.URL.Query().Get("min_index"), 10, 64)
	if err != nil {
		http.Error(w, "min_index: want a log index", http.StatusBadRequest)
		return
	}
	meta, snapshot, err := n.openRepairSnapshot(r.Context(), minIndex)
	if err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}
	defer snapshot.Close()
	header, _ := json.Marshal(meta) // It has only strings and numbers.
	w.Header().Set(headerSnapshot, string(header))
	_, _ = io.Copy(w, snapshot) // The receiver checks the size.
}

// openRepairSnapshot takes a snapshot that includes minIndex, unless this replica's own state is in doubt.
func (n *Node) openRepairSnapshot(ctx context.Context, minIndex uint64) (*raft.SnapshotMeta, io.ReadCloser, error) {
	if err := n.enter(); err != nil {
		return nil, nil, err
	}
	defer n.calls.Leave()
	ctx, cancel := context.WithTimeout(ctx, snapshotWriteTimeout)
	defer cancel()
	if _, err := n.leaderReads.get(ctx); err != nil { // This proves that the replica leads, and has the majority's log.
		return nil, nil, err
	}
	if err := n.monitor.CheckState(); err != nil {
		return nil, nil, err
	}
	if applied := n.machine.Applied(); applied < minIndex {
		return nil, nil, fmt.Errorf("the leader has applied index %d, want %d", applied, minIndex)
	}
	if err := n.takeSnapshot(ctx); err != nil {
		return nil, nil, err
	}
	return n.openNewestSnapshot()
}

// fetchSnapshot writes a new snapshot of the leader to the store. The caller closes or cancels the returned sink.
func (n *Node) fetchSnapshot(ctx context.Context, leader peer.Target, minIndex uint64) (raft.SnapshotSink, error) {
	ctx, release := n.view.whileLeading(ctx, leader)
	defer release()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(snapshotWriteTimeout, func() { cancel(errors.New("the transfer has stalled")) })
	defer stalled.Stop()

	url := fmt.Sprintf("%s?min_index=%d", pathSnapshot, minIndex)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := n.port.Forward(request, leader)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		detail, _ := io.ReadAll(io.LimitReader(response.Body, 512))
		return nil, errors.New(strings.TrimSpace(string(detail)))
	}
	n.repairTransfers++
	var meta raft.SnapshotMeta
	if err := json.Unmarshal([]byte(response.Header.Get(headerSnapshot)), &meta); err != nil {
		return nil, fmt.Errorf("header %s: %w", headerSnapshot, err)
	}
	if meta.Index < minIndex {
		return nil, fmt.Errorf("the snapshot ends at index %d, want at least %d", meta.Index, minIndex)
	}
	sink, err := n.resources.snapshots.Create(meta.Version, meta.Index, meta.Term, meta.Configuration,
		meta.ConfigurationIndex, n.resources.transport)
	if err != nil {
		return nil, err
	}
	for left := meta.Size; left > 0; left -= 1 << 20 {
		stalled.Reset(snapshotStallTimeout)
		if _, err := io.CopyN(sink, response.Body, min(left, 1<<20)); err != nil {
			return nil, errors.Join(cmp.Or(context.Cause(ctx), err), sink.Cancel())
		}
	}
	return sink, nil
}
