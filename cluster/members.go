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

// JoinResult describes the member after a join request. A new voter starts as a non-voter, and is promoted once it has
// caught up.
type JoinResult = members.JoinResult

// Join adds a replica as a non-voter and, if requested, promotes it once it has caught up. Join is idempotent, and
// never demotes a voter.
//
// Only the leader can do it; other replicas return a *NotLeaderError. Other errors:
// ErrUnreachable (no node with this id responds at the peer address), ErrConflict (the id
// or the address is in use, the replica belongs to another cluster, or it cannot reach the
// leader's loopback address), ErrQuorum (a voter would have to be removed first, and cannot),
// ErrRemoved (the replica has the data of a removed member), ErrUnknownOutcome (it is safe
// to ask again).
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

// loadMembership restores this replica's cluster ID and bootstrap state from the data directory.
func (n *Node) loadMembership() error {
	o := n.opts
	files := n.resources.dir
	id, err := files.Read(disk.ClusterIDFile)
	if err != nil {
		return err
	}
	n.cluster = peer.NewCluster(n.id, id, func(id string) error { return files.Write(disk.ClusterIDFile, id) })
	n.membership, err = members.Load(members.Config{
		NodeID: n.id, URL: o.URL, DataDir: o.DataDir,
		JoinURLs: o.Join, Expect: o.BootstrapExpect, NoVote: o.NoVote, Alone: o.formsAlone(), Discover: o.Discover,
		Unauthenticated: o.Unauthenticated,
		LeaderWait:      n.leaderWait(), LeaderlessLimit: n.leaderlessLimit(), Members: o.FSM.Members,
		Port: n.port, Cluster: n.cluster, Files: files, Log: n.log,
	})
	return err
}
