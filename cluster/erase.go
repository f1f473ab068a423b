package cluster

import (
	"context"
	"fmt"

	"github.com/kvctrl/kvctrl/fsm"
)

// EraseHistory removes from this replica's files everything that its state no longer contains: it takes a snapshot,
// deletes the older ones, and deletes and overwrites the log entries that were applied before the call. The newest of
// them stays, because Raft compares it with the leader's log.
//
// A follower that lacks the deleted entries needs a snapshot afterwards, and until the next snapshot there is no older
// one to fall back on.
func (n *Node) EraseHistory(ctx context.Context) error {
	if err := n.enter(); err != nil {
		return err
	}
	defer n.calls.Leave()
	if _, _, on := n.opts.FSM.Replacing(); on {
		return fmt.Errorf("%w: %w", ErrBusy, fsm.ErrReplacing)
	}
	if err := n.persistLevel(); err != nil {
		return err
	}
	applied := n.machine.Applied()
	// Unlike takeSnapshot, this fails if Raft has applied nothing since the start, and would keep the old snapshot.
	if err := n.await(ctx, n.writeSnapshot); err != nil {
		return fmt.Errorf("snapshot: %w", err)
	}

	unlock, err := n.snapshots.lock(ctx) // Raft truncates the log at the end of each snapshot.
	if err != nil {
		return err
	}
	defer unlock()
	if err := n.deleteOlderSnapshots(); err != nil {
		return fmt.Errorf("delete old snapshots: %w", err)
	}
	if keep := min(applied, n.snapshotIndex()); keep > 0 {
		err = n.deleteLogUpTo(keep - 1)
	}
	if err == nil {
		err = n.store.Scrub(ctx)
	}
	if err != nil {
		return fmt.Errorf("erase old log entries: %w", err)
	}
	return nil
}

// SendsSnapshot reports whether a backup or a follower depends on a snapshot that an erasure would make unreadable.
func (n *Node) SendsSnapshot() bool {
	return n.started.Load() && n.resources.snapshots.TransferSize() > 0
}
