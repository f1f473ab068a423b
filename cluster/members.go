package cluster

import (
	"context"

	"github.com/kvctrl/kvctrl/cluster/internal/disk"
	"github.com/kvctrl/kvctrl/cluster/internal/members"
	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// JoinRequest asks the cluster to add a replica. If its node id is already a member, the
// member gets the addresses given here.
type JoinRequest = members.JoinRequest

// JoinResult describes the member after the request. If it is to vote and does not yet,
// it becomes a voter once it has caught up.
type JoinResult = members.JoinResult

// Join adds a replica as a member without a vote, and makes it a voter once it has caught
// up, if requested. Repeating the call changes nothing. Join never takes a vote away;
// Leave does.
//
// Only the leader can do it; other replicas return a *NotLeaderError. Other errors:
// ErrUnreachable (no node with this id responds at the peer address), ErrConflict (the id
// or the address is in use, or the replica belongs to another cluster), ErrQuorum (a
// voter would have to be removed first, and cannot), ErrRemoved (the replica has the data
// of a removed member), ErrUnknownOutcome (it is safe to ask again).
func (n *Node) Join(ctx context.Context, r JoinRequest) (JoinResult, error) {
	if err := n.enter(); err != nil {
		return JoinResult{}, err
	}
	defer n.calls.Leave()
	return n.membership.Join(ctx, r)
}

// Leave removes a member. Only the leader can do it; other replicas return a
// *NotLeaderError. A leader that is to leave first hands over leadership, and the next
// leader removes it.
//
// Errors: ErrUnknownNode, ErrQuorum (too few of the remaining voters respond; force
// overrides that, but never removes the last voter), ErrUnknownOutcome (it is safe to ask
// again).
func (n *Node) Leave(ctx context.Context, nodeID string, force bool) error {
	if err := n.enter(); err != nil {
		return err
	}
	defer n.calls.Leave()
	return n.membership.Leave(ctx, nodeID, force)
}

// loadMembership finds out which cluster this replica belongs to, or is about to.
func (n *Node) loadMembership() error {
	o, files := n.opts, n.parts.dir
	id, err := files.Read(disk.ClusterIDFile)
	if err != nil {
		return err
	}
	n.cluster = peer.NewCluster(n.id, id, func(id string) error { return files.Write(disk.ClusterIDFile, id) })
	n.membership, err = members.Load(members.Config{
		NodeID: n.id, URL: o.URL, DataDir: o.DataDir,
		JoinURLs: o.Join, Expect: o.BootstrapExpect, NoVote: o.NoVote, Alone: o.formsAlone(), Discover: o.Discover,
		Port: n.port, Cluster: n.cluster, Files: files, Log: n.log,
	})
	return err
}

// forMembership returns what the membership needs of a node whose raft has started.
func (n *Node) forMembership() members.Node {
	return members.Node{
		Raft: n.raft, LeaderWait: n.leaderWait(), LeaderlessLimit: n.leaderlessLimit(),
		View: func() (leader string, leading bool, changed <-chan struct{}) {
			s, changed := n.view.get()
			return s.leader.ID, s.leading, changed
		},
		Leads: n.leads, NotLeading: n.notLeading,
		Propose: func(ctx context.Context, entry []byte) error {
			_, err := n.apply(ctx, entry)
			return err
		},
		Barrier: func(ctx context.Context) error {
			_, err := n.shareRound(ctx, &n.noop, n.proposeNoop)
			return err
		},
		Await:      n.await,
		HandOver:   func(ctx context.Context) error { return n.transferred(n.handTo(ctx, ""), "") },
		RaiseLevel: n.raiseLevel,
		Lag:        n.lag,
		Applied:    n.machine.Applied, Level: n.level, Members: n.opts.Members,
		Fail: n.fail, Failed: n.failed, Stopping: n.life.Done(),
	}
}
