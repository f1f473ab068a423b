package cluster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
	"github.com/kvctrl/kvctrl/internal/telemetry/histogram"
)

// worthSnapshot reports whether a log of so many entries and bytes since the last snapshot
// is worth a new one. This is the only rule: raft's own, by entries alone, is switched off.
//
// What is written for snapshots must stay in proportion to the log, whatever the size of
// the state and of the entries. So the log must be half as large as the state. Beyond that,
// it must be long enough to delay a restart, by its entries or by its bytes.
func worthSnapshot(o Options, entries uint64, bytes, state int64) bool {
	return 2*bytes >= state && (entries >= o.SnapshotThreshold || bytes >= o.SnapshotBytes)
}

// snapshotDue applies the rule to the log. The state is as large as its last snapshot.
func (n *Node) snapshotDue() bool {
	entries, bytes := n.logSince()
	if !worthSnapshot(n.opts, entries, bytes, 0) {
		return false
	}
	list, err := n.parts.snapshots.List()
	return err != nil || len(list) == 0 || worthSnapshot(n.opts, entries, bytes, list[0].Size)
}

// minTrailing is for a log with a few very large entries: raft does not work well if none
// are kept.
const minTrailing = 64

// trailing returns how many entries to keep behind the next snapshot, given the log since the
// last one. raft counts entries, but what matters is bytes: enough for followers that are
// slightly behind, and not so many that the disk fills up. So these are TrailingLogs, or fewer
// if they are large: about 1.75 times SnapshotBytes.
//
// Whatever their size, the entries since the last snapshot stay: if the next one is damaged,
// raft starts from the last one. Half as many again may come while the next one is written.
func trailing(o Options, entries uint64, bytes int64) uint64 {
	keep := o.TrailingLogs
	if entries > 0 {
		mean := max(uint64(bytes)/entries, 1)
		keep = min(keep, uint64(o.SnapshotBytes)*7/4/mean)
	}
	return max(keep, entries+(entries+1)/2, min(o.TrailingLogs, minTrailing))
}

// snapshots are those that this replica takes of its state, due and requested ones.
type snapshots struct {
	writing  sync.Mutex           // held while one is taken
	seconds  *histogram.Histogram // how long they took
	failures atomic.Uint64

	mu    sync.Mutex
	index uint64 // of the newest one
	bytes uint64 // how much log there was when it was begun
}

// newSnapshots uses buckets from an empty state, which takes a few fsyncs, to hundreds of millions
// of keys, which take a minute or more.
func newSnapshots() *snapshots {
	return &snapshots{seconds: histogram.New(.005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 120, 300)}
}

// logSince returns how much log there is since the newest snapshot.
func (n *Node) logSince() (entries uint64, bytes int64) {
	s := n.snapshots
	s.mu.Lock()
	defer s.mu.Unlock()
	written := n.store.Bytes.Load()
	if index := n.snapshotIndex(); index != s.index { // a leader has sent it
		s.index, s.bytes = index, written
	}
	return n.raft.LastIndex() - s.index, int64(written - s.bytes)
}

// Snapshot takes a snapshot of the state now, after which old log entries can be deleted.
// It returns nil if there is nothing new since the last snapshot.
func (n *Node) Snapshot(ctx context.Context) error {
	if err := n.enter(); err != nil {
		return err
	}
	defer n.calls.Leave()
	return n.takeSnapshot(ctx)
}

func (n *Node) takeSnapshot(ctx context.Context) error {
	start := time.Now()
	if r, ok := n.opts.FSM.(replaceable); ok {
		if _, _, on := r.Replacing(); on {
			return fmt.Errorf("%w: %w", ErrBusy, fsm.ErrReplacing)
		}
	}
	if err := n.keepLevel(); err != nil {
		return err
	}
	err := n.await(ctx, n.writeSnapshot)
	switch {
	case errors.Is(err, raft.ErrNothingNewToSnapshot):
		return nil
	case errors.Is(err, raft.ErrRaftShutdown):
		return ErrStopped
	case err != nil:
		return fmt.Errorf("snapshot: %w", err)
	}
	n.log.Info("snapshot taken", "index", n.snapshotIndex(), "took", time.Since(start))
	return nil
}

// writeSnapshot has raft take a snapshot and shorten the log.
func (n *Node) writeSnapshot() error {
	s := n.snapshots
	s.writing.Lock()
	defer s.writing.Unlock()
	start, written := time.Now(), n.store.Bytes.Load()
	entries, bytes := n.logSince()
	keep := trailing(n.opts, entries, bytes)
	if err := n.reload(func(rc *raft.ReloadableConfig) { rc.TrailingLogs = keep }); err != nil {
		return err
	}
	err := n.raft.Snapshot().Error()
	// While a configuration change is on its way to the state machine, raft refuses to
	// take a snapshot and says so only in the error text. This lasts a few milliseconds.
	for try := 0; try < 10 && err != nil && strings.HasPrefix(err.Error(), "cannot take snapshot now"); try++ {
		backoff.Sleep(n.gone, 20*time.Millisecond)
		err = n.raft.Snapshot().Error()
	}
	switch {
	case err == nil:
		s.seconds.Observe(time.Since(start).Seconds())
		s.mu.Lock()
		defer s.mu.Unlock()
		s.index, s.bytes = n.snapshotIndex(), written
	case !errors.Is(err, raft.ErrNothingNewToSnapshot) && !errors.Is(err, raft.ErrRaftShutdown):
		s.failures.Add(1)
	}
	return err
}

// watchTick is how often the size of the log and the free disk space are checked. Even with 100 MB/s
// of log, which is more than a single disk can sustain when every byte is written twice, a snapshot
// begins only 100 MB late.
const watchTick = time.Second

// takeDueSnapshots takes a snapshot whenever one is due. Owner: Node, until it stops.
func (n *Node) takeDueSnapshots() {
	for backoff.Sleep(n.life, min(watchTick, n.opts.SnapshotInterval)) {
		if !n.snapshotDue() {
			continue
		}
		if err := n.takeSnapshot(n.life); err != nil && n.life.Err() == nil {
			n.log.Warn("cannot take a snapshot to compact the log; will retry", "error", err)
			backoff.Sleep(n.life, n.opts.SnapshotInterval)
		}
	}
}

// watchDisk stops the node when the disk is nearly full, while an orderly shutdown is still possible:
// also while a snapshot is written, which may fill it. Owner: Node, until it stops.
func (n *Node) watchDisk() {
	for backoff.Sleep(n.life, watchTick) {
		free, err := disk.CheckSpace(n.opts.MinFreeBytes, n.opts.DataDir, n.parts.dir.FreeBytes)
		n.freeBytes.Store(free)
		if errors.Is(err, ErrDiskSpace) {
			n.fail(err)
		}
		if err := n.keepLevel(); err != nil {
			n.log.Warn("cannot write the data format level to the data directory; will retry", "error", err)
		}
	}
}
