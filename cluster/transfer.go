package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/syncutil/parallel"
)

// ErrTransferStuck is passed to OnFatal when a leadership transfer does not end and the
// leader refuses everything (hashicorp/raft #696).
var ErrTransferStuck = errors.New("a leadership transfer is stuck")

// Transfer hands leadership to a voter. If nodeID is empty, it chooses one of the fittest voters that respond and
// have caught up. If nodeID already leads, there is nothing to do. Running commands may finish first.
//
// Errors: *NotLeaderError if this replica does not lead, ErrNotVoter for a target that
// cannot lead, ErrUnreachable if the target, or every other voter, does not respond, and
// ErrConflict if the target is less fit to lead or does not take over in time.
func (n *Node) Transfer(ctx context.Context, nodeID string) error {
	if err := n.enter(); err != nil {
		return err
	}
	defer n.calls.Leave()
	if !n.IsLeader() {
		return n.notLeading()
	}
	if nodeID == n.id {
		return nil
	}
	if handicap := n.handicap(raft.ServerID(nodeID)); handicap > n.handicap(raft.ServerID(n.id)) {
		fault := map[int]string{
			wrongClock: "its clock is wrong", slowDisk: "its disk is slow", divergedState: "its state has diverged",
		}[handicap]
		return peer.Errorf(ErrConflict, "node %q would give up leadership at once, because %s: see kvctrld status",
			nodeID, fault)
	}
	return n.transferGracefully(ctx, nodeID)
}

const (
	// pauseTimeout is how long a planned transfer waits for slow commands.
	pauseTimeout = 5 * time.Second
	// transferReserve is the part of the caller's time that this wait leaves for the last short commands, and for the
	// transfer itself.
	transferReserve = maxPauseOverrun + 2500*time.Millisecond
)

// transferGracefully pauses the leader tasks, and then transfers leadership.
func (n *Node) transferGracefully(ctx context.Context, nodeID string) error {
	timeout := pauseTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)-transferReserve)
	}
	resume := PauseTasks(ctx, n.opts.LeaderTasks, timeout)
	defer resume()
	return n.transferError(n.transferTo(ctx, nodeID), nodeID)
}

func (n *Node) transferError(err error, to string) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, raft.ErrNotLeader):
		return n.notLeading()
	case errors.Is(err, raft.ErrRaftShutdown):
		return ErrStopped
	case errors.Is(err, raft.ErrEnqueueTimeout) || errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("transfer leadership: another transfer is in progress: %w", ErrBusy)
	case errors.Is(err, ErrUnreachable):
		return peer.Errorf(ErrUnreachable, "leadership transfer failed: %w", err)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled),
		errors.Is(err, ErrStopped), errors.Is(err, ErrUnknownOutcome), errors.Is(err, ErrNotVoter):
		return fmt.Errorf("transfer leadership: %w", err)
	case to == "":
		return peer.Errorf(ErrConflict, "leadership transfer failed: no other voter took over in time (%w)", err)
	}
	return peer.Errorf(ErrConflict, "leadership transfer failed: node %q did not take over in time (%w)", to, err)
}

// watchTransfer stops the node if raft has refused every entry because of a transfer for
// more than four election timeouts. No transfer takes longer than two.
func (n *Node) watchTransfer(err error) {
	w := &n.transferRejected
	w.Lock()
	defer w.Unlock()
	switch {
	case !errors.Is(err, raft.ErrLeadershipTransferInProgress):
		w.since = time.Time{}
	case w.since.IsZero():
		w.since = time.Now()
	case time.Since(w.since) > 4*n.timeout && n.raft().State() == raft.Leader:
		n.fail(fmt.Errorf("%w: raft has rejected every entry for %v; restart this replica",
			ErrTransferStuck, time.Since(w.since).Round(time.Millisecond)))
	}
}

// transferTo transfers leadership to the voter with the given ID or, if id is empty, to the best responsive voter.
//
// Raft's own choice ignores whether a voter responds. If Raft chose a dead voter, it would reject every entry until the
// transfer timed out.
func (n *Node) transferTo(ctx context.Context, id string) error {
	next, err := n.chooseSuccessor(ctx, id)
	if err != nil {
		return err
	}
	return n.await(ctx, func() error {
		err := n.raft().LeadershipTransferToServer(next.ID, next.Address).Error()
		n.watchTransfer(err) // Several failed transfers in a row are not one that is stuck.
		return err
	})
}

// chooseSuccessor pings the other voters concurrently, or only the voter with the given ID, and returns the transfer
// target. After the first response, it waits only briefly for the other voters.
func (n *Node) chooseSuccessor(ctx context.Context, id string) (raft.Server, error) {
	others := slices.DeleteFunc(members.OtherVoters(n.configuration(), n.id),
		func(s raft.Server) bool { return id != "" && string(s.ID) != id })
	if len(others) == 0 {
		return raft.Server{}, fmt.Errorf("%s: %w", cmp.Or(id, "there is no other voter"), ErrNotVoter)
	}
	asking, cancel := context.WithCancel(ctx)
	defer cancel()
	errs := parallel.Map(others, func(s raft.Server) error {
		err := n.membership.Ping(asking, s)
		if err == nil {
			time.AfterFunc(n.timeout/10, cancel)
		}
		return err
	})
	var best raft.Server
	var bestRank candidate
	var silent []string
	for i, s := range others {
		if errs[i] != nil {
			silent = append(silent, errs[i].Error())
			continue
		}
		if c := n.candidate(s.ID); best.ID == "" || c.betterThan(bestRank) {
			best, bestRank = s, c
		}
	}
	switch {
	case ctx.Err() != nil:
		return best, context.Cause(ctx)
	case best.ID == "":
		return best, peer.Errorf(ErrUnreachable, "no transfer target is reachable: %s; start it first",
			strings.Join(silent, ", "))
	}
	return best, nil
}

// handOver transfers leadership to another voter, if one responds. It waits for as long
// as raft tries, or until ctx ends.
func (n *Node) handOver(ctx context.Context) {
	if members.SoleVoter(n.configuration(), n.id) || n.raft().State() != raft.Leader {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 2*n.leaderWait())
	defer cancel()
	if err := n.transferTo(ctx, ""); err != nil {
		n.log.Warn("leadership transfer failed", "error", err)
	}
}
