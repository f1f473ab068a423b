package cluster

import (
	"context"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
)

// membershipNode implements members.Node, whose comments describe the methods. If Node implemented that interface
// itself, the methods would become a permanent part of its public API.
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
