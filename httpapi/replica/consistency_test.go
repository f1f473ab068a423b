package replica

import (
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
)

func TestDisputeReplacesTheAdviceForOtherMembers(t *testing.T) {
	unreachable := false
	var st Status
	st.Leader.NodeID = "n1"
	st.Nodes = []cluster.NodeStatus{{NodeID: "n1"}, {NodeID: "n2"}, {NodeID: "n3", Reachable: &unreachable}}
	var problems Problems
	addMemberProblem(st.Nodes[2], nil, true, &problems)
	addHealthProblems(&st, map[string]statecheck.Health{
		"n1": {Dispute: &statecheck.Dispute{}}, "n2": {Stalled: time.Minute},
	}, &problems)
	got := problems.List()
	if len(got) != 3 {
		t.Fatalf("got %+v, want the dispute and a problem for each follower", got)
	}
	for _, p := range got {
		if !strings.Contains(p.Advice, "runbook.md#kvctrlstatediverged") || strings.Contains(p.Advice, "empty") {
			t.Errorf("%s advises %q, want the runbook's advice", p.Code, p.Advice)
		}
	}
}

func TestHealthProblems(t *testing.T) {
	unreachable := false
	for _, tt := range []struct {
		name     string
		health   statecheck.Health
		leader   statecheck.Health
		node     cluster.NodeStatus
		noLeader bool
		code     string // empty if there is no problem
		notice   bool
		words    string
	}{
		{name: "healthy"},
		{name: "diverged", health: statecheck.Health{Diverged: &statecheck.Divergence{Index: 7}},
			code: "replica_diverged", words: "n2 has diverged from the majority at log index 7"},
		{name: "cannot be repaired", health: statecheck.Health{Diverged: &statecheck.Divergence{Obstacle: "disk full"}},
			code: "replica_diverged", words: "cannot repair itself: disk full"},
		{name: "repaired", health: statecheck.Health{Repaired: &statecheck.Divergence{Index: 7}},
			code: "replica_repaired", notice: true, words: "n2 had diverged"},
		{name: "dispute", health: statecheck.Health{Dispute: &statecheck.Dispute{Groups: [][]string{{"n1"}, {"n2"}}}},
			code: "state_disputed", words: "(n1 versus n2); deletes are paused"},
		{name: "rival", health: statecheck.Health{Rivals: []string{"n1"}}, code: "logs_conflict", words: "refuses n1"},
		{name: "awaits a voter", health: statecheck.Health{AwaitedVoter: "n3"}, noLeader: true,
			code: "awaiting_voter", words: "entries of n3"},
		{name: "stalled", health: statecheck.Health{Stalled: time.Minute},
			code: "replica_stalled", words: "n2 has applied none"},
		{name: "not serving", health: statecheck.Health{NotServing: "too slow"},
			code: "replica_not_serving", words: "too slow"},
		{name: "cannot commit", health: statecheck.Health{CommitWait: time.Minute, NotServing: "stalled"},
			code: "commits_stalled", words: "n2 has been unable to commit"},
		{name: "no replica can commit", health: statecheck.Health{CommitWait: time.Minute},
			leader: statecheck.Health{CommitWait: time.Minute}, code: "commits_stalled", words: "the leader n1"},
		{name: "slow commit", health: statecheck.Health{CommitWait: 3 * time.Second}},
		{name: "cannot commit without a leader", health: statecheck.Health{CommitWait: time.Minute}, noLeader: true},
		{name: "leader without checks", health: statecheck.Health{ChecksOn: true},
			leader: statecheck.Health{ChecksOff: true},
			code:   "checks_disabled", notice: true, words: "replica n1 leads"},
		{name: "checks are off everywhere", health: statecheck.Health{ChecksOff: true},
			leader: statecheck.Health{ChecksOff: true}},
		{name: "follower without checks", health: statecheck.Health{ChecksOff: true},
			leader: statecheck.Health{ChecksOn: true}},
		{name: "silent", health: statecheck.Health{Silent: time.Minute}, code: "replica_unobserved", words: "n2"},
		{name: "silent because it is down", health: statecheck.Health{Silent: time.Minute},
			node: cluster.NodeStatus{Reachable: &unreachable}},
		{name: "stalled without a leader", health: statecheck.Health{Stalled: time.Minute}, noLeader: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var st Status
			tt.node.NodeID = "n2"
			st.Nodes = []cluster.NodeStatus{{NodeID: "n1"}, tt.node}
			if !tt.noLeader {
				st.Leader.NodeID = "n1"
			}
			var problems Problems
			addHealthProblems(&st, map[string]statecheck.Health{"n1": tt.leader, "n2": tt.health}, &problems)
			got := problems.List()
			if tt.code == "" && len(got) == 0 {
				return
			}
			if len(got) != 1 || got[0].Code != tt.code || got[0].Urgent == tt.notice ||
				!strings.Contains(got[0].Detail, tt.words) {
				t.Errorf("got %+v, want code %q with %q", got, tt.code, tt.words)
			}
		})
	}
}
