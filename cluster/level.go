package cluster

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// raiseTimeout limits an attempt to raise the format level.
const raiseTimeout = 20 * time.Second

// level is the format level of the state.
func (n *Node) level() int {
	if n.opts.Level == nil {
		return registry.Level1
	}
	return n.opts.Level()
}

// leveled is the optional interface of a state machine whose entries have format levels.
type leveled interface {
	Since(entry []byte) int
}

var _ leveled = (*fsm.FSM)(nil)

// levelError returns ErrLevel if err is the rejection of an entry that needs a higher format level than level.
// Otherwise it returns err. level must have been read before the attempt, because it can rise in the meantime. The
// follower classifies the error because a leader of an older release does not.
func (n *Node) levelError(entry []byte, level int, err error) error {
	state, ok := n.opts.FSM.(leveled)
	if ok && errors.Is(err, ErrInvalid) && level < state.Since(entry) {
		return fmt.Errorf("%w: %w", ErrLevel, err)
	}
	return err
}

// raiseLevel raises the format level to the newest level that every member accepts. A member that reports no level
// blocks the raise, because older builds do not report one and would stop at an unknown entry. A member without a
// recent report also blocks the raise, because it may be restarting with an older build.
//
// Raising the level and adding members both run on the goroutine that serializes membership changes, so each sees the
// result of the other. A single-node cluster raises its level before that goroutine starts.
func (n *Node) raiseLevel(ctx context.Context) {
	if n.opts.Level == nil || n.opts.FormatLevel <= n.level() {
		return
	}
	level := n.opts.FormatLevel
	now := time.Now()
	for _, s := range n.configuration().Servers {
		if string(s.ID) == n.id {
			continue
		}
		latest, ok := n.followerReports.latest(string(s.ID))
		if !ok || now.Sub(latest.receivedAt) > n.reachableWindow() {
			return
		}
		level = min(level, latest.Level)
	}
	if level <= n.level() {
		return
	}
	ctx, cancel := context.WithTimeoutCause(ctx, raiseTimeout, ErrUnknownOutcome)
	defer cancel()
	if _, err := n.apply(ctx, fsm.EncodeRaiseLevel(level)); err != nil {
		n.log.Warn("cannot raise the cluster's data format level; will retry", "level", level, "error", err)
		return
	}
	n.log.Info("data format level raised to the newest that all replicas support", "level", level)
}

// persistLevel records the state's format level in the data directory, so that a build that does not know the level
// rejects the directory with a clear error. It is called before each snapshot, because such a build would otherwise
// report the snapshot as damaged.
func (n *Node) persistLevel() error {
	n.persistedLevel.Lock()
	defer n.persistedLevel.Unlock()
	level := n.level()
	if level == registry.Level1 || n.persistedLevel.level >= level {
		return nil
	}
	if err := n.resources.dir.Write(disk.VersionFile, strconv.Itoa(disk.Version+level-registry.Level1)); err != nil {
		return err
	}
	n.persistedLevel.level = level
	return nil
}
