package cluster

import (
	"context"

	"github.com/hashicorp/raft"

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
		LeaderWait: n.leaderWait(), LeaderlessLimit: n.leaderlessLimit(), Members: o.Members,
		Port: n.port, Cluster: n.cluster, Files: files, Log: n.log,
	})
	return err
}

// membershipNode implements members.Node, whose comments describe the methods. It keeps them out of Node's API.
type membershipNode struct{ node *Node }

func (m membershipNode) Raft() *raft.Raft               { return m.node.raft() }
func (m membershipNode) Leads() (uint64, bool)          { return m.node.leads() }
func (m membershipNode) NotLeading() error              { return m.node.notLeading() }
func (m membershipNode) RaiseLevel(ctx context.Context) { m.node.raiseLevel(ctx) }
func (m membershipNode) Applied() uint64                { return m.node.machine.Applied() }
func (m membershipNode) Level() int                     { return m.node.level() }
func (m membershipNode) CheckState() error              { return m.node.monitor.CheckState() }
func (m membershipNode) Fail(err error)                 { m.node.fail(err) }
func (m membershipNode) Failed() error                  { return m.node.failed() }
func (m membershipNode) Stopping() <-chan struct{}      { return m.node.lifetime.Done() }

func (m membershipNode) View() (leaderID string, leading bool, changed <-chan struct{}) {
	s, changed := m.node.view.get()
	return s.leader.ID, s.leading, changed
}

func (m membershipNode) Progress() peer.Progress {
	n := m.node
	return peer.Progress{Applied: n.machine.Applied(), Last: n.raft().LastIndex(), Ticks: n.ticks.Load()}
}

func (m membershipNode) Propose(ctx context.Context, entry []byte) error {
	_, err := m.node.apply(ctx, entry)
	return err
}

func (m membershipNode) Barrier(ctx context.Context) error {
	_, err := m.node.leaderReads.get(ctx)
	return err
}

func (m membershipNode) Await(ctx context.Context, call func() error) error {
	return m.node.await(ctx, call)
}

func (m membershipNode) HandOver(ctx context.Context) error {
	return m.node.transferGracefully(ctx, "")
}

func (m membershipNode) AppliedBy(nodeID string) uint64 {
	report, _ := m.node.followerReports.latest(nodeID)
	return report.Applied
}

func (m membershipNode) Lag(nodeID string) (entries uint64, known bool) {
	return m.node.followerReports.lag(nodeID, m.node.reachableWindow())
}
