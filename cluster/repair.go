package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/divergence"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
)

// This file repairs a replica that has diverged. It saves its state, fetches the leader's snapshot, stops Raft, loads
// the snapshot, and starts Raft again. Nothing is deleted before the snapshot has been loaded.

const (
	// maxRepairPause is the longest time between two attempts. maxTransferPause replaces it after an attempt for which
	// the leader has written a snapshot, as when this replica's disk has no room for it.
	maxRepairPause   = 10 * time.Second
	maxTransferPause = 10 * time.Minute
	// replayTimeout limits the wait for the entries that a repaired replica applies again.
	replayTimeout = time.Minute
)

// errDiverged rejects reads. It is an ErrStarting, because clients should treat both alike: another replica can serve
// them, and this one will soon.
var errDiverged = peer.Errorf(ErrStarting,
	"this replica's state has diverged from the majority's, and it serves no requests until it has been repaired")

// diverged returns errDiverged until the replica has been repaired. It is cheap enough for every request.
func (n *Node) diverged() error {
	if n.monitor.Diverged() != nil || n.repairing.Load() {
		return errDiverged
	}
	return nil
}

// tryRepair makes one attempt to repair this replica, and reports whether it succeeded.
func (n *Node) tryRepair() bool {
	began := time.Now()
	err := n.repair(n.lifetime)
	switch {
	case err == nil:
		n.log.Warn("this replica had diverged, and has been repaired with the leader's state",
			"applied", n.machine.Applied(), "took", time.Since(began).Round(time.Millisecond))
	case n.lifetime.Err() == nil:
		n.monitor.Update(func(d *statecheck.Divergence) {
			if d.Obstacle != err.Error() {
				n.log.Warn("cannot repair this replica yet; will retry", "error", err)
			}
			d.Obstacle = err.Error()
		})
	}
	return err == nil
}

func (n *Node) repair(ctx context.Context) error {
	if err := n.saveDivergedState(); err != nil {
		return err
	}
	leader, err := n.awaitOtherLeader(ctx)
	if err != nil {
		return err
	}
	if err := n.monitor.CheckRepair(leader.ID, n.clock.Now()); err != nil {
		return err
	}
	unlock, err := n.snapshots.lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	d := n.monitor.Diverged()
	if d == nil {
		return errors.New("the replica no longer differs from the majority")
	}
	var minIndex uint64
	if !d.Conflict { // The log stays, and must continue from the new snapshot.
		minIndex = max(n.snapshotIndex(), d.Index)
	}
	sink, err := n.fetchSnapshot(ctx, leader, minIndex)
	if err != nil {
		return fmt.Errorf("fetch a snapshot from %v: %w", leader, err)
	}
	defer func() { _ = sink.Cancel() }() // It has no effect after Close.

	n.repairing.Store(true)
	defer n.repairing.Store(false)
	if err := n.switchToSnapshot(ctx, sink); err != nil {
		return err
	}
	// Reads stay blocked until the replica has applied its history again, so that they do not go back in time.
	ctx, cancel := context.WithTimeout(ctx, replayTimeout)
	defer cancel()
	_ = n.machine.WaitApplied(ctx, n.history.get().Index) // A slow replica is then merely behind.
	return nil
}

// awaitOtherLeader returns the leader. It waits for an election, and for this replica to hand over.
func (n *Node) awaitOtherLeader(ctx context.Context) (peer.Target, error) {
	timeout := time.After(2 * n.leaderWait())
	for {
		s, changed := n.view.get()
		if s.leader.ID != "" && s.leader.ID != n.id {
			return s.leader, nil
		}
		select {
		case <-changed:
		case <-timeout:
			return peer.Target{}, errors.New("no other replica leads")
		case <-ctx.Done():
			return peer.Target{}, context.Cause(ctx)
		}
	}
}

// saveDivergedState saves the state for diagnosis, once. A failure prevents the repair only after a conflict, when the
// state may be the only copy of acknowledged writes.
func (n *Node) saveDivergedState() error {
	d := n.monitor.Diverged()
	if d == nil || d.Saved != "" || n.opts.SaveDiverged == nil {
		return nil
	}
	isRetry := d.Obstacle != ""
	if isRetry && !d.Conflict {
		return nil // The first attempt could not save the state, and the repair does not depend on it.
	}
	path, err := n.saveState()
	switch {
	case err == nil:
		n.log.Info("saved the diverged state for diagnosis", "path", path)
		n.monitor.Update(func(d *statecheck.Divergence) { d.Saved = path })
	case d.Conflict:
		return fmt.Errorf("cannot save its state first: %w", err)
	default:
		n.log.Warn("cannot save the diverged state for diagnosis", "error", err)
	}
	return nil
}

// saveState passes a snapshot without token IDs to Options.SaveDiverged.
func (n *Node) saveState() (path string, err error) {
	ctx, cancel := context.WithTimeout(n.lifetime, replayTimeout)
	defer cancel()
	if err := n.machine.WaitApplied(ctx, n.history.get().Index); err != nil { // The replica may have just started.
		return "", err
	}
	if n.monitor.Diverged().IsConflict() {
		n.machine.mu.Lock()
		n.machine.AbortReplace() // The rest of that backup will never arrive.
		n.machine.mu.Unlock()
	}
	state, err := n.machine.Capture()
	if err != nil {
		return "", err
	}
	defer state.Release()
	state.OmitTokenIDs()
	r, w := io.Pipe()
	var writing sync.WaitGroup
	defer writing.Wait()
	defer r.Close()
	writing.Go(func() { w.CloseWithError(state.Persist(pipeSink{w})) })
	return n.opts.SaveDiverged(r)
}

// pipeSink is a raft.SnapshotSink that leaves the end of the stream to its creator.
type pipeSink struct{ io.Writer }

func (pipeSink) ID() string    { return "diverged" }
func (pipeSink) Close() error  { return nil }
func (pipeSink) Cancel() error { return nil }

// switchToSnapshot replaces the state with the snapshot in sink, and restarts Raft. If the snapshot cannot be loaded,
// the replica continues with its own state.
func (n *Node) switchToSnapshot(ctx context.Context, sink raft.SnapshotSink) error {
	resume, err := n.resources.transport.Pause(ctx)
	if err != nil {
		return err
	}
	defer resume()
	if n.raft().State() == raft.Leader {
		return errors.New("this replica has become the leader")
	}
	if err := n.monitor.SetIncoming(&divergence.Incoming{ID: sink.ID()}); err != nil {
		return err
	}
	stopped := n.raft().Shutdown()
	n.resources.transport.ResetContacts() // Goroutines from a time as the leader may be waiting for a peer.
	_ = stopped.Error()                   // It only waits.
	n.machine.discardPending()

	loadErr := n.loadIncoming(sink)
	if loadErr == nil {
		if err := n.monitor.SetIncoming(&divergence.Incoming{ID: sink.ID(), Accepted: true}); err != nil {
			// Nothing may be deleted now. The next start completes or undoes the repair, whichever the file says.
			err = fmt.Errorf("%w: cannot record a repair: %w; check the disk, and restart this replica", ErrStore, err)
			n.fail(err)
			return err
		}
	}
	err = disk.Guard(func() error {
		if err := n.settleRepair(); err != nil {
			return err
		}
		conf := n.opts.raftConfig(n.id)
		conf.NoSnapshotRestoreOnStart = true
		return n.startInstance(conf)
	})
	if err != nil {
		err = fmt.Errorf("%w: cannot restart Raft after a repair: %w; restart this replica", ErrStore, err)
		n.fail(err)
		return err
	}
	if n.closing.Load() { // Close may have given up waiting, and stopped the previous instance.
		n.raft().Shutdown()
		return ErrStopped
	}
	n.applyCommitted()
	return loadErr
}

// loadIncoming adds the incoming snapshot to the store, and replaces the state with it. Raft must be stopped.
func (n *Node) loadIncoming(sink raft.SnapshotSink) error {
	// The store keeps the two snapshots with the highest terms and indexes, which the new one need not be among.
	if err := n.deleteOlderSnapshots(); err != nil {
		return err
	}
	if err := sink.Close(); err != nil {
		return err
	}
	meta, source, err := n.resources.snapshots.Open(sink.ID())
	if err != nil {
		return err
	}
	defer source.Close()
	if err := n.machine.Restore(statecheck.Replacement{ReadCloser: source}); err != nil {
		return fmt.Errorf("load the leader's snapshot: %w", err)
	}
	if end := (disk.EntryID{Index: meta.Index, Term: meta.Term}); n.monitor.Diverged().IsConflict() {
		n.history.reset(end)
		n.logReplaced.Store(true)
		n.freshness.reset()
	} else {
		n.history.advance(end)
	}
	return nil
}

// settleRepair completes a repair whose snapshot has been accepted, and otherwise undoes it. Raft must be stopped. All
// steps can be repeated, so that the next start can call it after a crash.
func (n *Node) settleRepair() error {
	incoming := n.monitor.Incoming()
	if incoming == nil {
		return nil
	}
	if !incoming.Accepted {
		if err := n.resources.snapshots.DeleteFunc(func(id string) bool { return id == incoming.ID }); err != nil {
			return err
		}
		return n.monitor.SetIncoming(nil)
	}
	list, err := n.resources.snapshots.List()
	if err != nil {
		return err
	}
	i := slices.IndexFunc(list, func(meta *raft.SnapshotMeta) bool { return meta.ID == incoming.ID })
	if i < 0 {
		return fmt.Errorf("the snapshot %s of an interrupted repair is missing", incoming.ID)
	}
	if err := n.resources.snapshots.DeleteFunc(func(id string) bool { return id != incoming.ID }); err != nil {
		return err
	}
	if err := n.alignLog(disk.EntryID{Index: list[i].Index, Term: list[i].Term}); err != nil {
		return err
	}
	return n.monitor.Repaired(n.clock.Now())
}

// alignLog makes the log, the commit index and the term fit the snapshot of a repair. It keeps the entries after the
// snapshot if they belong to the leader's log, because this replica may have acknowledged them.
func (n *Node) alignLog(snapshot disk.EntryID) error {
	entry, ok := n.lookup(snapshot.Index)
	hasOtherTerm := ok && entry.Term != snapshot.Term
	isForeignLog := n.monitor.Diverged().IsConflict() || hasOtherTerm
	committed, _ := n.resources.committed.Load() // A damaged record is replaced.
	if isForeignLog || committed.Index < snapshot.Index {
		committed = snapshot
	}
	if err := errors.Join(n.resources.committed.Save(committed), n.resources.committed.Sync()); err != nil {
		return err
	}
	last, err := n.store.LastIndex()
	if err == nil && isForeignLog && last > snapshot.Index {
		err = n.cachedLog.DeleteRange(snapshot.Index+1, last)
	}
	if err != nil {
		return err
	}
	if err := n.deleteLogUpTo(snapshot.Index); err != nil {
		return err
	}
	term, err := n.readStable(raftTermKey)
	if err != nil || term >= snapshot.Term {
		return err
	}
	return n.store.SetUint64(raftTermKey, snapshot.Term)
}
