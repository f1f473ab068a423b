package cluster

import (
	"context"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestJoin_AdviceFixesTheError tests that a replica that was started with the wrong flags can join after a restart with
// those that the error names.
func TestJoin_AdviceFixesTheError(t *testing.T) {
	for _, tt := range []struct {
		name            string
		bootstrapExpect int
		join            []string
		needsEmptyDisk  bool
	}{
		{name: "default flags", bootstrapExpect: 1, needsEmptyDisk: true},
		{name: "another cluster's flags", bootstrapExpect: 3, join: []string{"n4", "n5", "n6"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				n1, n2, n3 := c.bootstrapThree()
				leader := c.waitLeader()
				n4 := c.addEmpty("n4", tt.bootstrapExpect, tt.join...).start()
				time.Sleep(5 * time.Second)
				_, err := leader.Join(t.Context(), joinRequest(n4))
				wantError(t, "first Join", err, ErrConflict, "--bootstrap-expect 0")

				n4.stop()
				if tt.needsEmptyDisk {
					wantError(t, "first Join", err, ErrConflict, "empty --data-dir")
					n4.disk.wipe()
				}
				n4.bootstrapExpect, n4.join = 0, nil
				n4.start()
				time.Sleep(5 * time.Second)
				if _, err := leader.Join(t.Context(), joinRequest(n4)); err != nil {
					t.Fatalf("Join after following the advice: got %v, want success", err)
				}
				c.waitMembers(n1, n2, n3, n4)
			})
		})
	}
}

// TestJoin_DuplicateOfTheOnlyListedMember tests that the advice is about the ID, also if the two replicas have the same
// loopback address.
func TestJoin_DuplicateOfTheOnlyListedMember(t *testing.T) {
	for _, advertise := range []string{"", "127.0.0.1:9400"} {
		t.Run("advertise="+advertise, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				n1, twin := c.addEmpty("n1", 1), c.addEmpty("n1", 0, "n1")
				n1.advertise, twin.advertise, twin.hostname = advertise, advertise, "twin"
				n1.start()
				twin.start()
				time.Sleep(5 * time.Second)
				wantError(t, "Ready", twin.node().Ready(), ErrForming, `duplicate node id "n1"`, "its own --node-id")
			})
		})
	}
}

// TestJoin_LeaderWithALoopbackAddress tests that such a leader refuses a replica on another machine, until it has been
// restarted as the error says.
func TestJoin_LeaderWithALoopbackAddress(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2 := c.addEmpty("n1", 1), c.addEmpty("n2", 0)
		n1.advertise = "127.0.0.1:9400"
		c.startAll()
		leader := c.waitLeader()
		_, err := leader.Join(t.Context(), joinRequest(n2))
		wantError(t, "Join", err, ErrConflict, "127.0.0.1:9400", "--peer-addr")
		wantEqual(t, "suffrage of the refused replica", leader.suffrageOf(n2.id), notMember)

		n1.stop()
		n1.advertise = ""
		n1.start()
		_, err = c.waitLeader().Join(t.Context(), joinRequest(n2))
		testutil.Must(t, err)
		c.waitMembers(n1, n2)
	})
}

// TestJoin_LoopbackAddressThatTheReplicaCanReach tests a replica that has an ordinary address, but can reach the leader
// on loopback, as on the leader's own machine.
func TestJoin_LoopbackAddressThatTheReplicaCanReach(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2 := c.addEmpty("n1", 1), c.addEmpty("n2", 0)
		n1.hostname = "localhost" // an ordinary host in the simulated network
		c.startAll()
		_, err := c.waitLeader().Join(t.Context(), joinRequest(n2))
		testutil.Must(t, err)
		c.waitMembers(n1, n2)
	})
}

// TestJoin_WaitsForThePeerPortToOpen tests a join request that arrives while the new replica is still starting.
func TestJoin_WaitsForThePeerPortToOpen(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader, n4 := c.waitLeader(), c.addEmpty("n4", 0).start()
		n4.stop()
		joined := make(chan error, 1)
		go func() {
			_, err := leader.Join(t.Context(), joinRequest(n4))
			joined <- err
		}()
		time.Sleep(time.Second)
		n4.start()
		testutil.Must(t, <-joined)
		c.waitMembers(n1, n2, n3, n4)
	})
}

func TestJoin_AdvisesAllSettingsIfTheClusterNeedsAToken(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		joining := newSim(t, simOptions{fakeFSM: true}).addEmpty("n4", 1, "n1")
		joining.tune = func(o *Options) {
			o.Discover = func(context.Context, string) (Identity, error) { return Identity{}, ErrNeedsToken }
		}
		joining.start()
		time.Sleep(5 * time.Second)
		wantError(t, "Ready", joining.node().Ready(), ErrForming, "--auth-file", "--token-file", "--trust-peer-network")
	})
}

// TestJoin_RejectsAReplicaWithoutAuthentication tests each way in which such a replica could become a member.
//
//test:race nightly
func TestJoin_RejectsAReplicaWithoutAuthentication(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		unauthenticated := func(o *Options) { o.Unauthenticated = true }
		n1, n2, n3 := c.addThreeEmpty()
		n1.tune = unauthenticated // It would be the founder.
		c.startAll()
		time.Sleep(30 * time.Second)
		for _, r := range []*simReplica{n1, n2, n3} {
			wantEqual(t, "cluster ID of "+r.id, r.node().Identity().ClusterID, "")
		}
		wantError(t, "Ready", n2.node().Ready(), ErrForming, "has no authentication")
		n1.stop()
		n1.tune = nil
		n1.start()
		c.waitMembers(n1, n2, n3)

		added, joining := c.addEmpty("n4", 0), c.addEmpty("n5", 1, "n1")
		added.tune, joining.tune = unauthenticated, unauthenticated
		added.start()
		joining.start()
		_, err := c.waitLeader().Join(t.Context(), joinRequest(added))
		wantError(t, "Join", err, ErrConflict, "--auth-file")
		time.Sleep(30 * time.Second)
		wantError(t, "Ready with --join", joining.node().Ready(), ErrForming, "--auth-file")
		c.waitMembers(n1, n2, n3)

		// A member can restart without authentication, so that a cluster can turn it off.
		n3.stop()
		n3.tune = unauthenticated
		n3.start()
		c.waitMembers(n1, n2, n3)
	})
}
