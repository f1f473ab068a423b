package members

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
	"github.com/kvctrl/kvctrl/registry"
)

// deposedNode is a leader that loses its leadership just before each proposal.
type deposedNode struct {
	leaderlessNode
	proposalErr error
}

func (deposedNode) View() (string, bool, <-chan struct{})            { return "n1", true, nil }
func (deposedNode) Stopping() <-chan struct{}                        { return nil }
func (deposedNode) NotLeading() error                                { return &peer.NotLeaderError{} }
func (deposedNode) Await(_ context.Context, call func() error) error { return call() }
func (n deposedNode) Propose(context.Context, []byte) error          { return n.proposalErr }

// TestLeave_SucceedsOnceTheMemberIsRemoved tests that a change of leader between the removal and the deletion of the
// member's record does not fail the request.
func TestLeave_SucceedsOnceTheMemberIsRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, _ := newEmptyMember(t, memnet.New(1), "n1")
		m.Node = deposedNode{leaderlessNode{raft: m.Raft()}, raft.ErrNotLeader}
		servers := []raft.Server{
			{ID: "n1", Address: "n1:9400"}, {ID: "n2", Address: "n2:9400", Suffrage: raft.Nonvoter},
		}
		if err := m.Raft().BootstrapCluster(raft.Configuration{Servers: servers}).Error(); err != nil {
			t.Fatal(err)
		}
		<-m.Raft().LeaderCh()
		if err := m.Raft().Barrier(0).Error(); err != nil {
			t.Fatal(err)
		}
		go func() {
			c := <-m.changes
			c.done <- c.do(t.Context())
		}()
		err := m.Leave(t.Context(), "n2", false)
		if _, isMember := Find(m.configuration(), "n2"); err != nil || isMember {
			t.Errorf("got %v, still a member: %t; want a successful removal", err, isMember)
		}
	})
}

// TestRecordMember_ChangeOfLeader tests that an interrupted join gets an error that callers retry.
func TestRecordMember_ChangeOfLeader(t *testing.T) {
	for proposalErr, want := range map[error]error{
		raft.ErrNotLeader:                    peer.ErrNotLeader,
		raft.ErrLeadershipTransferInProgress: peer.ErrBusy,
		peer.Unknown(raft.ErrNotLeader):      peer.ErrUnknownOutcome,
	} {
		m := &Membership{Node: deposedNode{proposalErr: proposalErr}}
		m.Members = func() []registry.Member { return nil }
		if _, err := m.recordMember(t.Context(), registry.Member{NodeID: "n2"}, false); !errors.Is(err, want) {
			t.Errorf("%v: got %v, want %v", proposalErr, err, want)
		}
	}
}
