package cluster

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestSim_AllReplicasChangeAddress tests that replicas that all restart with their data at different addresses, like
// recreated pods, find each other through --join and remain the same cluster.
//
//test:tier gate
func TestSim_AllReplicasChangeAddress(t *testing.T) {
	skipAddressChangeUnderRace(t)
	for _, tt := range []struct {
		name  string
		hosts []string // the new hosts of n1, n2 and n3
	}{
		{"all new", []string{"a", "b", "c"}},
		{"two new", []string{"n1", "b", "c"}},
		{"two swapped", []string{"n2", "n1", "n3"}},
		{"all rotated", []string{"n2", "n3", "n1"}},
		{"one reused and one new", []string{"n2", "b", "n3"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				c.bootstrapThree()
				clusterID := c.waitLeader().Identity().ClusterID
				mustPropose(t, c.waitLeader(), "cmd:before")
				originalHosts := []string{"n1", "n2", "n3"}
				for _, hosts := range [][]string{tt.hosts, originalHosts} {
					c.stopAll()
					for i, r := range c.replicas() {
						r.hostname, r.join = hosts[i], hosts
					}
					c.startAll()
					c.waitMembers(c.replicas()...)
					for _, n := range c.nodes() {
						wantEqual(t, "cluster ID of "+n.id, n.Identity().ClusterID, clusterID)
						wantCommands(t, n.fake, "cmd:before")
					}
				}
			})
		})
	}
}

// TestSim_MemberReturnsToItsAddress tests that a replica that discovered a member at a new address stops using that
// address when the member moves back, whether or not it is the leader at the time.
//
//test:tier gate
func TestSim_MemberReturnsToItsAddress(t *testing.T) {
	skipAddressChangeUnderRace(t)
	for _, leaderID := range []string{"n1", "n3"} {
		t.Run("leader "+leaderID, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				n1, n2, n3 := c.bootstrapThree()
				transferTo := func(id string) {
					testutil.Must(t, c.waitLeader().Transfer(t.Context(), id))
					c.waitLeaderAmong(c.replica(id))
				}
				n1.stop()
				n1.join = append(n1.join, "temporary")
				n1.start()
				c.waitMembers(n1, n2, n3)

				// Without a leader, n1 searches its --join list and finds n2 at the temporary address.
				n3.stop()
				n2.stop()
				time.Sleep(2 * membershipTick)
				n2.hostname = "temporary"
				n2.start()
				c.waitLeaderAmong(n1, n2)
				n3.start()
				c.waitMembers(n1, n2, n3)

				// n2 moves back.
				transferTo(leaderID)
				time.Sleep(2 * membershipTick)
				n2.stop()
				n2.hostname = "n2"
				n2.start()
				c.waitMembers(n1, n2, n3)

				// n1 must replicate to the original address.
				transferTo("n1")
				mustPropose(t, n1.node(), "cmd:1")
				waitCommand(t, n2.node().fake, "cmd:1")
			})
		})
	}
}

// TestJoinList_ReportsForeignClusters tests that replicas that were accidentally bootstrapped as three separate
// clusters stay ready when they later list each other in --join, but report the mistake and how to fix it.
func TestJoinList_ReportsForeignClusters(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		ids := []string{"n1", "n2", "n3"}
		logs := map[string]*logBuffer{"n1": {}, "n2": {}, "n3": {}}
		for _, id := range ids {
			c.waitMembers(c.addEmpty(id, 1).start())
		}
		for _, r := range c.replicas() {
			r.stop()
			r.join, r.bootstrapExpect, r.tune = ids, 3, logs[r.id].capture
			r.start()
		}
		time.Sleep(joinListInterval + 2*membershipTick)
		for _, n := range c.nodes() {
			wantError(t, "Ready of "+n.id, n.Ready(), nil)
			log := logs[n.id].String()
			wantContains(t, "log", log, "--join and --bootstrap-expect are ignored", "move its --data-dir away")
			var foreign []string
			for _, m := range n.Status().Foreign {
				foreign = append(foreign, m.NodeID)
			}
			for _, other := range c.idsExcept(n.id) {
				wantContains(t, "foreign replicas of "+n.id, fmt.Sprint(foreign), other)
				wantContains(t, "log", log, "other_node="+other)
			}
		}

		// Following the advice on n2 and n3 yields one cluster.
		for _, r := range c.replicas()[1:] {
			r.stop()
			r.disk.wipe()
			r.start()
		}
		c.waitMembers(c.replicas()...)
		time.Sleep(joinListInterval + 2*membershipTick)
		wantEqual(t, "foreign replicas of n1", len(c.replica("n1").node().Status().Foreign), 0)
	})
}

// TestJoinList_NoWarningOnOrdinaryRestart tests that a member that restarts with its original settings logs nothing
// about --join.
//
//test:race nightly
func TestJoinList_NoWarningOnOrdinaryRestart(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		var log logBuffer
		n1.stop()
		n1.tune = log.capture
		n1.start()
		c.waitMembers(n1, n2, n3)
		time.Sleep(2 * time.Minute)
		if got := log.String(); strings.Contains(got, "--join") {
			t.Errorf("got log %q, want no mention of --join", got)
		}
	})
}
