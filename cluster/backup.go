package cluster

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Backup is a snapshot of this replica's state, to be read and closed.
type Backup struct {
	io.ReadCloser
	Index, Term uint64 // of the last entry that it includes
	Size        int64
	ClusterID   string
	NodeID      string
	Version     string // of this build
}

// backupFresh is how long a backup waits for what the leader has. Without a leader, there is one of
// what this replica knows: that may be all that is left.
const backupFresh = 5 * time.Second

// Backup returns the state of this replica, with everything that was committed before the call. It
// takes a snapshot and returns that file, so that a slow reader costs disk space, but neither memory
// nor time of anybody else.
func (n *Node) Backup(ctx context.Context) (*Backup, error) {
	if err := n.enter(); err != nil {
		return nil, err
	}
	defer n.calls.Leave()
	if err := n.starting(); err != nil {
		return nil, err
	}
	fresh, cancel := context.WithTimeout(ctx, backupFresh)
	defer cancel()
	if err := n.barrier(fresh); err != nil {
		n.log.Warn("no leader confirmed the commit index; backing up this replica's local state",
			"applied", n.machine.Applied(), "error", err)
	}
	if err := n.takeSnapshot(ctx); err != nil {
		return nil, err
	}
	for try := 0; ; try++ {
		b, err := n.newestSnapshot()
		if err == nil || !errors.Is(err, fs.ErrNotExist) || try == 3 { // two newer ones have replaced it meanwhile
			return b, err
		}
	}
}

func (n *Node) newestSnapshot() (*Backup, error) {
	list, err := n.parts.snapshots.List()
	if err != nil {
		return nil, fmt.Errorf("list snapshots: %w", err)
	}
	if len(list) == 0 {
		return nil, fmt.Errorf("%w: there is no state yet", ErrStarting)
	}
	var meta *raft.SnapshotMeta
	b := &Backup{ClusterID: n.cluster.ID(), NodeID: n.id, Version: n.opts.Version}
	if meta, b.ReadCloser, err = n.parts.snapshots.Open(list[0].ID); err != nil {
		return nil, fmt.Errorf("open snapshot %s: %w", list[0].ID, err)
	}
	b.Index, b.Term, b.Size = meta.Index, meta.Term, meta.Size
	return b, nil
}

// A backup replaces the state of a running cluster through the log (DESIGN.md, "A backup replaces
// the state through the log").

const (
	// replaceIdle is how long a backup may stand still before the leader gives it up: whoever
	// sends it is gone. Until then, no replica takes a snapshot.
	replaceIdle = time.Minute
	// replaceTick is how often the leader looks.
	replaceTick = 100 * time.Millisecond
	// stepPatience is how long one step may take, through elections.
	stepPatience = 30 * time.Second
	stepBytes    = 256 << 10
)

// ErrBackup says that a backup cannot replace the state, which stays as it was.
var ErrBackup = errors.New("the backup cannot be restored")

// errReplaced ends the leader tasks, which remember things of the state before.
var errReplaced = errors.New("a backup has replaced the state")

// replaceable is the state machine if a backup can replace its state. Only tests have others.
type replaceable interface {
	Replacing() (id [16]byte, received uint64, ok bool)
	Replaced() uint64
	AbortReplace()
}

// ReplaceState replaces the state of the whole cluster with that of a snapshot, as Backup returns
// it. Any replica can do it. It returns the index at which all replicas change over. The members,
// the cluster's id and its format level stay.
//
// Errors: ErrBackup; ErrUnknownOutcome, if the change-over may have happened; any other means that
// it has not.
func (n *Node) ReplaceState(ctx context.Context, snapshot io.Reader) (index uint64, err error) {
	if !n.started.Load() {
		return 0, ErrStarting
	}
	if level := n.level(); level < fsm.PlaneLevel {
		return 0, fmt.Errorf("%w: the cluster still writes format level %d: upgrade all replicas first, "+
			"and start them without --format-level", ErrBackup, level)
	}
	r := fsm.Replace{Step: fsm.ReplaceBegin}
	rand.Read(r.ID[:])
	defer func() {
		if err == nil {
			return
		}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
		defer cancel()
		r.Step, r.Data = fsm.ReplaceAbort, nil
		_, _ = n.replaceStep(ctx, r) // else the leader does it
	}()
	if _, err := n.replaceStep(ctx, r); err != nil {
		return 0, notReplaced(err)
	}
	r.Step = fsm.ReplaceData
	for buf := make([]byte, stepBytes); ; {
		size, err := io.ReadFull(snapshot, buf)
		if size > 0 {
			r.Data = buf[:size]
			if _, err := n.replaceStep(ctx, r); err != nil {
				return 0, notReplaced(err)
			}
			r.Offset += uint64(size)
		}
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			break
		}
		if err != nil {
			return 0, err
		}
	}
	r.Step, r.Data = fsm.ReplaceFinish, nil
	return n.replaceStep(ctx, r)
}

// notReplaced returns the error of a step before the last one: it has certainly not replaced the state.
func notReplaced(err error) error {
	if errors.Is(err, ErrUnknownOutcome) {
		return fmt.Errorf("%w: the state was not replaced (%v)", ErrNoLeader, err)
	}
	return err
}

// replaceStep has the leader propose a step.
func (n *Node) replaceStep(ctx context.Context, r fsm.Replace) (index uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, stepPatience)
	defer cancel()
	r.At = now()
	entry := fsm.EncodeReplace(r)
	applied, err := Commit(ctx, func(ctx context.Context) (Applied, error) { return n.Submit(ctx, entry) })
	refused, ok := applied.Result.(error)
	switch {
	case !ok:
		return applied.Index, err
	case applied.Repeated: // perhaps because it is done
		return 0, fmt.Errorf("%w: %w", ErrUnknownOutcome, refused)
	}
	return 0, fmt.Errorf("%w: %w", ErrBackup, refused)
}

// watchReplace is the leader task that gives up a backup which stands still, and begins all leader
// tasks anew after one has replaced the state.
func (n *Node) watchReplace(ctx context.Context, _ uint64) error {
	state, ok := n.opts.FSM.(replaceable)
	if !ok {
		return nil
	}
	before := state.Replaced()
	var last [16]byte
	var bytes uint64
	since := time.Now()
	for backoff.Sleep(ctx, replaceTick) {
		if state.Replaced() != before {
			return errReplaced
		}
		id, received, on := state.Replacing()
		if !on || id != last || received != bytes {
			last, bytes, since = id, received, time.Now()
			continue
		}
		if time.Since(since) < replaceIdle {
			continue
		}
		since = time.Now()
		abort := fsm.Replace{ID: id, Step: fsm.ReplaceAbort, At: now()}
		if _, err := n.apply(ctx, fsm.EncodeReplace(abort)); err != nil {
			n.log.Warn("cannot abort a stalled restore; will retry", "error", err)
			continue
		}
		n.log.Warn("aborted a restore because the backup upload stalled",
			"bytes", received, "waited", replaceIdle)
	}
	return nil
}

// StoppedDir is what is in the data directory of a replica that does not run.
type StoppedDir = disk.StoppedDir

// NewDir is a data directory that begins with a backup.
type NewDir = disk.NewDir

// ReadDir reads a data directory without changing it, and brings the state machine, which has to
// be new, to its state: the newest snapshot that can be read, and the log up to the newest entry
// that is known to be committed, or all of it.
func ReadDir(path string, state StateMachine) (*StoppedDir, error) { return disk.ReadDir(path, state) }

// markBackupLossy marks the state of a cluster that has begun with a backup: events may have been lost
// since that was made. The first leader does it before anybody can join.
func (n *Node) markBackupLossy(ctx context.Context) error {
	if at, err := n.parts.dir.Read(disk.RestoredFile); err != nil || at == "" {
		return err
	}
	if level := n.level(); level < fsm.PlaneLevel {
		n.log.Warn("cannot mark the restored cache index as incomplete at the current data format level",
			"level", level,
			"hint", "restart the engines, or start this replica without --format-level")
		return nil // the next term does it, if the level allows it then
	}
	if _, err := n.apply(ctx, fsm.EncodeReplace(fsm.Replace{Step: fsm.ReplaceDoubt, At: now()})); err != nil {
		return fmt.Errorf("mark the restored state as incomplete: %w", err)
	}
	return n.parts.dir.Remove(disk.RestoredFile)
}
