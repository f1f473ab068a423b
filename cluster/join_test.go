package cluster

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestJoin_UnderLoad tests that a replica joins as a non-voter and is then promoted, without an election or lost
// writes.
func TestJoin_UnderLoad(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		term := leader.node().Term()
		stop := c.startProposing()
		time.Sleep(2 * time.Second)
		n4 := c.addEmpty("n4", 1, "n1", "n2", "n3", "n4").start()
		waitUntil(t, "n4 is added", func() bool { return n4.node().suffrageOf("n4") != notMember })
		wantEqual(t, "initial suffrage", n4.node().suffrageOf("n4"), raft.Nonvoter)
		c.waitMembers(n1, n2, n3, n4)
		c.wantApplied(stop(), n1, n2, n3, n4)
		c.wantLeader(leader.node(), term)
		for _, s := range leader.node().Status().Nodes {
			if !s.Voter {
				t.Errorf("got status %+v, want a voter", s)
			}
		}
	})
}

// TestJoin_IsIdempotent tests that repeating a Join changes nothing and appends no entry, and that only the leader
// accepts it.
func TestJoin_IsIdempotent(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		n4 := c.addEmpty("n4", 0).start()
		time.Sleep(5 * time.Second)
		got, err := leader.node().Join(t.Context(), joinRequest(n4))
		if err != nil || !got.Changed || got.Voter || got.URL != n4.url() || got.PeerAddr != n4.addr() {
			t.Fatalf("first Join: got %+v, %v, want a new non-voter with n4's addresses", got, err)
		}
		got, err = leader.node().Join(t.Context(), joinRequest(n4))
		if err != nil || got.Changed {
			t.Errorf("Join of a non-voter: got %+v, %v, want no change", got, err)
		}
		c.waitMembers(n1, n2, n3, n4)
		before := leader.node().raft().LastIndex()
		got, err = leader.node().Join(t.Context(), joinRequest(n4))
		if err != nil || got.Changed || !got.Voter {
			t.Errorf("Join of a voter: got %+v, %v, want an unchanged voter", got, err)
		}
		n4.stop()
		got, err = leader.node().Join(t.Context(), joinRequest(n4))
		if err != nil || got.Changed || !got.Voter {
			t.Errorf("Join of a stopped voter: got %+v, %v, want an unchanged voter", got, err)
		}
		self := joinRequest(leader)
		got, err = leader.node().Join(t.Context(), self)
		if err != nil || got.Changed || !got.Voter {
			t.Errorf("Join of the leader: got %+v, %v, want an unchanged voter", got, err)
		}
		wantEqual(t, "last index", leader.node().raft().LastIndex(), before)
		for _, r := range except([]*simReplica{n1, n2, n3}, leader) {
			_, err := r.node().Join(t.Context(), joinRequest(n4))
			wantError(t, "on a follower", err, ErrNotLeader, leader.id)
		}
	})
}

// TestJoin_NonVoter tests that a replica that joins as a non-voter remains one across a restart and a leader change,
// until another Join promotes it.
func TestJoin_NonVoter(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		n4 := c.addEmpty("n4", 0).start()
		r := joinRequest(n4)
		r.Voter = false
		if _, err := c.waitLeader().Join(t.Context(), r); err != nil {
			t.Fatal(err)
		}
		time.Sleep(8 * time.Second)
		n4.stop()
		n4.start()
		testutil.Must(t, c.waitLeader().Transfer(t.Context(), ""))
		time.Sleep(8 * time.Second)
		wantEqual(t, "suffrage", c.waitLeader().suffrageOf("n4"), raft.Nonvoter)
		wantError(t, "Ready of the non-voter", n4.node().Ready(), nil)
		if _, err := c.waitLeader().Join(t.Context(), joinRequest(n4)); err != nil {
			t.Fatal(err)
		}
		c.waitMembers(n1, n2, n3, n4)
	})
}

// TestJoin_PromotedByTheNextLeader tests that a new leader promotes a member that its predecessor added.
func TestJoin_PromotedByTheNextLeader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		n4 := c.addEmpty("n4", 0).start()
		old := c.waitLeader().replica
		if _, err := old.node().Join(t.Context(), joinRequest(n4)); err != nil {
			t.Fatal(err)
		}
		old.crash()
		next := c.waitLeaderAmong(except([]*simReplica{n1, n2, n3}, old)...)
		waitUntil(t, "n4 is promoted", func() bool { return next.node().suffrageOf("n4") == raft.Voter })
		old.start()
		c.waitMembers(n1, n2, n3, n4)
	})
}

// TestJoin_NotPromotedWhileBehind tests that a new member becomes a voter only after it has caught up.
func TestJoin_NotPromotedWhileBehind(t *testing.T) {
	t.Run("long log", func(t *testing.T) { testNotPromotedWhileBehind(t, 2*promoteLag) })
	t.Run("short log", func(t *testing.T) { testNotPromotedWhileBehind(t, 5) })
}

func testNotPromotedWhileBehind(t *testing.T, entries int) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		c.bootstrapThree()
		leader := c.waitLeader().replica
		n4 := c.addEmpty("n4", 0).start()
		resume := n4.node().fake.pause()
		for i := range entries {
			mustPropose(t, leader.node(), fmt.Sprintf("cmd:%d", i))
		}
		if _, err := leader.node().Join(t.Context(), joinRequest(n4)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		wantEqual(t, "suffrage while behind", leader.node().suffrageOf("n4"), raft.Nonvoter)
		resume()
		waitUntil(t, "n4 is promoted", func() bool { return leader.node().suffrageOf("n4") == raft.Voter })
	})
}

// TestJoin_AddressChange tests that the Raft configuration and the state machine follow a member that restarts at a new
// address.
func TestJoin_AddressChange(t *testing.T) {
	skipAddressChangeUnderRace(t)
	for _, who := range []string{"follower", "leader", "all"} {
		t.Run(who, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				n1, n2, n3 := c.bootstrapThree()
				all := []*simReplica{n1, n2, n3}
				leader := c.waitLeader().replica
				var move []*simReplica
				switch who {
				case "leader":
					move = []*simReplica{leader}
				case "all":
					move = all
				default:
					move = except(all, leader)[:1]
				}
				for i, r := range move {
					r.stop()
					r.hostname = fmt.Sprintf("new%d", i)
					time.Sleep(3 * time.Second)
					r.start()
					c.waitMembers(all...)
				}
			})
		})
	}
}

// TestJoin_RejectsInvalidRequests tests that the leader verifies a joining node's identity, and appends nothing if it
// rejects the request.
func TestJoin_RejectsInvalidRequests(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader, follower := c.waitLeader(), c.followers()[0]
		other := c.addEmpty("o1", 1).start()
		c.waitMembers(other)
		empty := c.addEmpty("f1", 0).start()
		bootstrapping := c.addEmpty("f2", 3, "f2", "f3", "f4").start()
		time.Sleep(5 * time.Second)
		before := leader.raft().LastIndex()
		join := func(id, addr string) error {
			_, err := leader.Join(t.Context(), JoinRequest{NodeID: id, PeerAddr: addr, Voter: true})
			return err
		}
		wantError(t, "unreachable address", join("f9", "f9:9400"), ErrUnreachable, `"f9"`, "f9:9400")
		wantError(t, "missing port", join("f9", "f9"), ErrUnreachable, `"f9"`, "host:port")
		wantError(t, "wildcard address", join("f9", "0.0.0.0:9400"), ErrUnreachable, "dial")
		wantError(t, "invalid ID", join("-", empty.addr()), ErrConflict, `"-"`)
		wantError(t, "wrong ID", join("f9", empty.addr()), ErrUnreachable, `"f1"`, `"f9"`)
		wantError(t, "member of another cluster", join("o1", other.addr()), ErrConflict,
			other.node().Identity().ClusterID)
		wantError(t, "bootstrapping another cluster", join("f2", bootstrapping.addr()), ErrConflict, "--join")
		wantError(t, "a follower's address", join("f1", follower.PeerAddr()), ErrUnreachable, `not "f1"`)
		wantError(t, "the leader's address", join("f1", leader.PeerAddr()), ErrUnreachable, leader.id)
		wantError(t, "the leader's ID", join(leader.id, empty.addr()), ErrConflict, leader.PeerAddr(),
			"--peer-advertise")
		wantEqual(t, "last index", leader.raft().LastIndex(), before)
		c.waitMembers(n1, n2, n3)
	})
}

// TestJoin_ReusedID tests that a new replica can take over a member's ID only after that member has stopped.
func TestJoin_ReusedID(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		follower := except([]*simReplica{n1, n2, n3}, leader)[0]
		twin := c.addEmpty(follower.id, 0)
		twin.hostname = "twin"
		twin.start()
		_, err := leader.node().Join(t.Context(), joinRequest(twin))
		wantError(t, "Join while the member runs", err, ErrConflict, "is still running at "+follower.addr(),
			"--node-id")
		wantEqual(t, "cluster ID after the rejection", twin.node().Identity().ClusterID, "")
		follower.stop()
		time.Sleep(5 * time.Second)
		if _, err := leader.node().Join(t.Context(), joinRequest(twin)); err != nil {
			t.Fatal(err)
		}
		c.waitMembers(except(c.replicas(), follower)...)
	})
}

// TestJoin_ReusedAddress tests that a new replica at a stopped member's address replaces it, provided that the other
// voters have a quorum.
func TestJoin_ReusedAddress(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		followers := except([]*simReplica{n1, n2, n3}, leader)
		replaced, other := followers[0], followers[1]
		replaced.stop()
		n4 := c.addEmpty("n4", 0)
		n4.hostname = replaced.hostname
		n4.start()
		other.stop()
		_, err := leader.node().Join(t.Context(), joinRequest(n4))
		if !errors.Is(err, ErrQuorum) && !errors.Is(err, ErrNoLeader) && !errors.Is(err, ErrUnknownOutcome) {
			t.Errorf("Join without a quorum: got %v, want ErrQuorum, ErrNoLeader or ErrUnknownOutcome", err)
		}
		other.start()
		if _, err := c.waitLeader().Join(t.Context(), joinRequest(n4)); err != nil {
			t.Fatal(err)
		}
		c.waitMembers(leader, other, n4)
	})
}

// TestJoin_VoterLostItsDisk tests that a voter that restarts with an empty disk stays out of Raft until the leader has
// re-added it as a non-voter. Otherwise it could vote twice in one term.
func TestJoin_VoterLostItsDisk(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		leader := c.waitLeader().replica
		followers := except([]*simReplica{n1, n2, n3}, leader)
		lost, other := followers[0], followers[1]
		stop := c.startProposing()
		time.Sleep(time.Second)
		lost.stop()
		lost.disk.wipe()
		other.stop() // Without a quorum, the configuration cannot change.
		time.Sleep(5 * time.Second)
		lost.start()
		time.Sleep(8 * time.Second)
		wantEqual(t, "cluster ID of the empty replica", lost.node().Identity().ClusterID, "")
		wantEqual(t, "last index of the empty replica", lost.node().raft().LastIndex(), 0)
		other.start()
		waitUntil(t, "it is re-added", func() bool { return c.waitLeader().suffrageOf(lost.id) == raft.Nonvoter })
		c.waitMembers(n1, n2, n3)
		c.wantApplied(stop(), n1, n2, n3)
	})
}

// TestJoin_Concurrent tests that four replicas that join at the same time all become voters.
func TestJoin_Concurrent(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		n1, n2, n3 := c.bootstrapThree()
		all := []*simReplica{n1, n2, n3}
		for i := 4; i <= 7; i++ {
			all = append(all, c.addEmpty(fmt.Sprintf("n%d", i), 1, "n1", "n2", "n3").start())
		}
		c.waitMembers(all...)
	})
}

// TestJoin_UncommittedAdditionIsLost tests that a replica whose addition reached its own log, but never committed, does
// not consider itself removed and can join again.
func TestJoin_UncommittedAdditionIsLost(t *testing.T) {
	for _, by := range []string{"flag", "operator"} {
		t.Run(by, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true, peerFaultsOnly: true})
				n1, n2, n3 := c.bootstrapThree()
				old := c.waitLeader().replica
				followers := except([]*simReplica{n1, n2, n3}, old)
				n4 := c.addEmpty("n4", 0)
				if by == "flag" {
					n4.join = []string{"n1", "n2", "n3"}
					c.net.Partition([]string{"n4"}, []string{followers[0].hostname, followers[1].hostname})
				}
				n4.start()

				// The leader adds n4 while it can reach no other voter.
				c.net.Partition([]string{old.hostname}, []string{followers[0].hostname, followers[1].hostname})
				n4.node().cluster.Expect(old.node().Identity().ClusterID)
				err := old.node().raft().AddNonvoter("n4", "n4:9400", 0, time.Second).Error()
				wantError(t, "addition without a quorum", err, raft.ErrLeadershipLost)
				waitUntil(t, "n4 has the entry", func() bool { return n4.node().suffrageOf("n4") != notMember })
				c.waitLeaderAmong(followers...)
				old.stop()
				c.net.HealAll()
				time.Sleep(8 * time.Second)
				n4.wantNoFatal()
				if by == "operator" {
					if err := n4.node().Ready(); err == nil {
						t.Error("Ready before the second Join: got nil, want an error")
					}
					if _, err := c.waitLeader().Join(t.Context(), joinRequest(n4)); err != nil {
						t.Fatal(err)
					}
				}
				old.start()
				c.waitMembers(n1, n2, n3, n4)
			})
		})
	}
}

// TestMembership_RandomChanges tests that after random joins, removals, crashes and link failures, the removed replicas
// have stopped, and the others form one cluster that has every acknowledged write.
//
//test:race nightly
func TestMembership_RandomChanges(t *testing.T) {
	forEachSeed(t, seeds{quick: 1, long: 2}, func(t *testing.T, seed uint64) {
		c := newSim(t, simOptions{fakeFSM: true, seed: seed, peerFaultsOnly: true})
		c.bootstrapThree()
		stop := c.startProposing()
		for i := range 15 {
			active := c.notRemoved()
			r := active[c.rand.IntN(len(active))]
			switch c.rand.IntN(6) {
			case 0:
				if len(active) < 6 {
					c.joinEmpty(c.add(fmt.Sprintf("m%d", i)))
				}
			case 1:
				if leader := c.leader(); leader != nil && len(active) > 3 && r.node() != nil {
					r.removed = leader.Leave(t.Context(), r.id, false) == nil
				}
			case 2:
				r.crash()
				time.Sleep(c.randomDuration(3 * time.Second))
				if err := r.tryStart(); !errors.Is(err, ErrRemoved) {
					testutil.Must(t, err)
				}
			case 3:
				if to := active[c.rand.IntN(len(active))]; to != r {
					c.net.Cut(r.id, to.id)
				}
			default:
				c.net.HealAll()
			}
			time.Sleep(c.randomDuration(4 * time.Second))
		}
		c.net.HealAll()
		time.Sleep(10 * time.Second)
		acked := stop()
		for _, r := range c.replicas() {
			// A Leave with an unknown outcome may also have removed the replica.
			if r.removed || len(r.fatals) > 0 {
				wantError(t, "fatal error of "+r.id, r.waitFatal(time.Millisecond), ErrRemoved)
				r.stop()
				r.removed = true
			}
		}
		c.waitMembers(c.notRemoved()...)
		c.wantApplied(acked, c.notRemoved()...)
	})
}
