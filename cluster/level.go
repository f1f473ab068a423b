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

// levelError returns the error of an entry. It is ErrLevel if the entry was refused while the cluster wrote
// a lower format level than the entry needs. level is that from before the attempt, since it may rise
// meanwhile. The leader may be of an older release, which cannot say this.
func (n *Node) levelError(entry []byte, level int, err error) error {
	state, ok := n.opts.FSM.(interface{ Since(entry []byte) int })
	if ok && errors.Is(err, ErrInvalid) && level < state.Since(entry) {
		return fmt.Errorf("%w: %w", ErrLevel, err)
	}
	return err
}

// raiseLevel raises the format level to the newest one that every member accepts. What a
// member does not say counts as no: an older build cannot say it, and would stop at what it
// does not know. So does a member that has been silent, because it may be replaced by an
// older build just now.
//
// Raising and adding members both happen on the goroutine that makes membership changes, so
// each sees the other's result. (In a cluster of one, the level is raised before that.)
func (n *Node) raiseLevel(ctx context.Context) {
	if n.opts.Level == nil || n.opts.FormatLevel <= n.level() {
		return
	}
	level, now := n.opts.FormatLevel, time.Now()
	for _, s := range n.configuration().Servers {
		if string(s.ID) == n.id {
			continue
		}
		latest, ok := n.followerReports.latest(string(s.ID))
		if !ok || now.Sub(latest.receivedAt) > n.contactLimit() {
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
	n.log.Info("data format level raised; releases that do not support this level can no longer join", "level", level)
}

// keepLevel records the state's format level in the data directory. A build that does not
// know the level then refuses the directory at its start, and says why. It is called before
// each snapshot, because such a build takes a snapshot that it cannot read for damaged.
func (n *Node) keepLevel() error {
	n.levelKept.Lock()
	defer n.levelKept.Unlock()
	level := n.level()
	if level == registry.Level1 || n.levelKept.level >= level {
		return nil
	}
	if err := n.parts.dir.Write(disk.VersionFile, strconv.Itoa(disk.Version+level-registry.Level1)); err != nil {
		return err
	}
	n.levelKept.level = level
	return nil
}
