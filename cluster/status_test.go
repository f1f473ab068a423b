package cluster

import (
	"cmp"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestStatus_TracksReachability tests that the leader's status shows whether a follower responds.
func TestStatus_TracksReachability(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{fakeFSM: true})
		leader, follower := c.waitLeader(), c.followers()[0]
		c.isolate(follower.id)
		waitUntil(t, "the follower is unreachable", func() bool {
			status := leader.statusOf(follower.id)
			return pointsTo(status.Reachable, false) && status.LastContactMS != nil
		})
		c.heal()
		waitUntil(t, "it is reachable", func() bool { return pointsTo(leader.statusOf(follower.id).Reachable, true) })
	})
}

// TestStatus_SingleNode tests that the status and the counters of a single node reflect a committed entry.
func TestStatus_SingleNode(t *testing.T) {
	n := mustOpen(t, testOptions(t, testutil.MemoryDir(t)))
	waitFor(t, "ready", n.Ready)
	a := mustPropose(t, n, "cmd:1")
	waitUntil(t, "no proposal is in flight", func() bool { return n.Counters().InFlight == 0 })

	status := n.Status()
	wantEqual(t, "NodeID", status.NodeID, n.NodeID())
	wantEqual(t, "Role", status.Role, "leader")
	wantEqual(t, "IsLeader", n.IsLeader(), true)
	wantEqual(t, "Term", status.Term, n.Term())
	wantAtLeast(t, "Term", status.Term, 1)
	wantAtLeast(t, "CommitIndex", status.CommitIndex, a.Index)
	wantAtLeast(t, "AppliedIndex", status.AppliedIndex, a.Index)
	wantAtLeast(t, "LogBytes", status.LogBytes, 1)
	wantEqual(t, "members", len(status.Nodes), 1)
	self := status.Nodes[0]
	if !self.Voter || self.Role != "leader" || !pointsTo(self.Reachable, true) {
		t.Errorf("got %s, want a reachable voter that leads", mustMarshal(self))
	}
	wantAtLeast(t, "member's AppliedIndex", *self.AppliedIndex, a.Index)
	wantEqual(t, "member's PeerAddr", self.PeerAddr, n.PeerAddr())

	c := n.Counters()
	if c.Applied == 0 || c.StoreCalls == 0 || c.StoreTime == 0 || c.LogBytesSinceSnapshot == 0 ||
		c.CommitSeconds.Sum <= 0 {
		t.Errorf("got %+v, want positive counters of entries, store calls, bytes and times", c)
	}
	wantEqual(t, "InFlight", c.InFlight, 0)
	wantEqual(t, "CommitSeconds.Count", c.CommitSeconds.Count, c.Applied)
	mustClose(t, n)
}

// TestStatus_ReportsProgressOfAllMembers tests that every replica shows each member's applied index and last contact,
// before and during a partition and after a leader change.
func TestStatus_ReportsProgressOfAllMembers(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 9, latency: time.Millisecond})
		leader := c.waitLeader()
		index := c.waitConverged()
		time.Sleep(3 * time.Second)
		wantAllReachable := func() {
			t.Helper()
			for _, n := range c.nodes() {
				wantEqual(t, "members", len(n.Status().Nodes), 3)
				for _, got := range n.Status().Nodes {
					if !pointsTo(got.Reachable, true) || !inRange(got.LastContactMS, 0, 1200) ||
						!inRange(got.AppliedIndex, index, math.MaxUint64) {
						t.Errorf("%s: got %s, want recent contact and index %d applied", n.id, mustMarshal(got), index)
					}
				}
			}
		}
		wantAllReachable()
		for _, got := range leader.Status().Nodes {
			wantAtMost(t, "the leader's last contact in ms", *got.LastContactMS, 100)
		}

		isolated := c.followers()[0]
		applied := isolated.state.Applied()
		c.isolate(isolated.id)
		time.Sleep(10 * time.Second)
		for _, n := range except(c.nodes(), isolated) {
			got := n.statusOf(isolated.id)
			if !pointsTo(got.Reachable, false) || !pointsTo(got.AppliedIndex, applied) ||
				!inRange(got.LastContactMS, 9000, 11500) {
				t.Errorf("%s: got %s, want unreachable for about 10s at index %d", n.id, mustMarshal(got), applied)
			}
			if got := isolated.statusOf(n.id); !pointsTo(got.Reachable, false) || got.AppliedIndex != nil {
				t.Errorf("isolated follower: got %s, want unreachable at an unknown index", mustMarshal(got))
			}
		}
		c.heal()
		c.waitConverged()

		testutil.Must(t, c.waitLeader().Transfer(t.Context(), ""))
		time.Sleep(3 * time.Second)
		wantAllReachable()
	})
}

// pointsTo and inRange check the optional fields of a NodeStatus. Both are false for an unknown value.
func pointsTo[T comparable](p *T, want T) bool { return p != nil && *p == want }

func inRange[T cmp.Ordered](p *T, low, high T) bool { return p != nil && low <= *p && *p <= high }

// TestCounters_BeforeStart tests that Counters works before Start, when a replica already serves its status.
func TestCounters_BeforeStart(t *testing.T) {
	if c := New().Counters(); c.Applied != 0 || !c.PeerCertificateEnd.IsZero() {
		t.Errorf("got %+v, want zeros", c)
	}
}

// TestSim_StatusIsTheLeadersView tests that all replicas agree on which members are down, even after a leader change,
// and show no lag for healthy ones.
//
//test:tier gate
func TestSim_StatusIsTheLeadersView(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 3, replicas: 5, latency: time.Millisecond})
		c.commitNoop()
		c.load.start()
		wantDown := func(down ...string) {
			t.Helper()
			time.Sleep(5 * time.Second)
			for _, node := range c.nodes() {
				wantEqual(t, "members", len(node.Status().Nodes), 5)
				for _, got := range node.Status().Nodes {
					if slices.Contains(down, got.NodeID) {
						if !pointsTo(got.Reachable, false) || !inRange(got.LastContactMS, 3000, 60000) ||
							got.Lag != nil {
							t.Errorf("%s: got %s, want unreachable for 3s to 60s", node.id, mustMarshal(got))
						}
					} else if !pointsTo(got.Reachable, true) || !pointsTo(got.Lag, 0) {
						t.Errorf("%s: got %s, want reachable without lag", node.id, mustMarshal(got))
					}
				}
			}
		}
		wantDown()
		down := c.followers()[0].replica
		down.crash()
		wantDown(down.id)
		old := c.waitLeader().replica
		old.crash()
		wantDown(down.id, old.id)
		down.start()
		wantDown(old.id)
	})
}

// TestSim_SilenceOutlastsLeaders tests that the time since a dead replica's last contact keeps counting after a change
// of leader, and after the loss of the quorum.
//
//test:tier gate
func TestSim_SilenceOutlastsLeaders(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 3, replicas: 5, latency: time.Millisecond})
		c.commitNoop()
		time.Sleep(5 * time.Second)
		dead := c.followers()[0].replica
		dead.crash()
		crashedAt := time.Now()
		for range 2 { // The second crash leaves two of five replicas.
			time.Sleep(time.Minute)
			c.waitLeader().replica.crash()
			time.Sleep(10 * time.Second)
			want := time.Since(crashedAt).Milliseconds()
			for _, node := range c.nodes() {
				if got := node.statusOf(dead.id); !inRange(got.LastContactMS, want-1000, want+1000) {
					t.Errorf("%s: got %s, want no contact for %d ms", node.id, mustMarshal(got), want)
				}
			}
		}
	})
}
