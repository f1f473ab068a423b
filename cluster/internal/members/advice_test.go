package members

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/kvctrl/kvctrl/cluster/internal/peer"
	"github.com/kvctrl/kvctrl/internal/testutil/memnet"
)

// TestExplainFailedJoin_NamesTheReplicaWithALoopbackAddress tests that the advice for a failed join points at whichever
// replica advertises a loopback address to another machine.
func TestExplainFailedJoin_NamesTheReplicaWithALoopbackAddress(t *testing.T) {
	for _, test := range []struct{ joinURL, memberAddr, ownAddr, want string }{
		{"http://10.0.0.1:9000", "127.0.0.1:9400", "10.0.0.2:9400", "--peer-addr 10.0.0.1:9400"},
		{"http://[fd00::1]:9000", "[::1]:9401", "127.0.0.1:9400", "--peer-addr [fd00::1]:9401"},
		{"http://10.0.0.1:9000", "10.0.0.1:9400", "127.0.0.1:9400", "restart this replica"},
		{"http://10.0.0.1:9000", "10.0.0.1:9400", "10.0.0.2:9400", adviceCheckPeers},
		{"http://localhost:9000", "127.0.0.1:9400", "127.0.0.1:9401", adviceCheckPeers},
	} {
		synctest.Test(t, func(t *testing.T) {
			m, _ := newEmptyMember(t, memnet.New(1), "n2")
			m.JoinURLs = []string{test.joinURL}
			m.Discover = func(context.Context, string) (peer.Identity, error) {
				return peer.Identity{NodeID: "n1", PeerAddr: test.memberAddr, ClusterID: "c"}, nil
			}
			self := peer.Identity{NodeID: "n2", PeerAddr: test.ownAddr}
			reason := explainFailedJoin(m.discoverAll(t.Context()), self, "c", errors.New("connection refused"))
			if !strings.Contains(reason.Advice(), test.want) {
				t.Errorf("%+v: got advice %q, want it to contain %q", test, reason.Advice(), test.want)
			}
		})
	}
}

// TestExplainFailedJoin_DefersToTheLeadersRefusal tests that an explicit refusal is passed on instead of advice about
// the network.
func TestExplainFailedJoin_DefersToTheLeadersRefusal(t *testing.T) {
	reason := explainFailedJoin(discovery{}, peer.Identity{}, "c", conflict("see the runbook"))
	if reason.Advice() != adviceFollowRejection || !strings.Contains(reason.Error(), "see the runbook") {
		t.Errorf("got %q with advice %q, want the refusal and adviceFollowRefusal", reason, reason.Advice())
	}
}
