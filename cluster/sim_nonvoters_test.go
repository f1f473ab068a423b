package cluster

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

// startNonVoters starts non-voters named r1, r2 and so on, and waits until they have joined.
func (c *simCluster) startNonVoters(count int, latency time.Duration) (nonVoters []*simReplica) {
	c.t.Helper()
	for i := range count {
		r := c.addEmpty(fmt.Sprintf("r%d", i+1), 1, "n1", "n2", "n3")
		r.noVote = true
		nonVoters = append(nonVoters, r)
	}
	c.healWithNonVoters(nonVoters, latency)
	return nonVoters
}

// healWithNonVoters heals the cluster, sets the latency between voters and non-voters, and waits until all are ready.
func (c *simCluster) healWithNonVoters(nonVoters []*simReplica, latency time.Duration) {
	c.t.Helper()
	c.heal()
	for _, voter := range except(c.replicas(), nonVoters...) {
		for _, r := range nonVoters {
			c.net.Delay(r.id, voter.id, latency, latency/10)
			c.net.Delay(voter.id, r.id, latency, latency/10)
		}
	}
	waitFor(c.t, "all members are ready", func() error { return c.checkNonVoters(nonVoters) })
}

// checkNonVoters returns an error unless the cluster consists of three voters and these non-voters, all ready.
func (c *simCluster) checkNonVoters(nonVoters []*simReplica) error {
	if total, voters := c.countMembers(); total != 3+len(nonVoters) || voters != 3 {
		return fmt.Errorf("got %d members and %d voters, want %d and 3", total, voters, 3+len(nonVoters))
	}
	for _, r := range nonVoters {
		if got := c.waitLeader().suffrageOf(r.id); got != raft.Nonvoter {
			return fmt.Errorf("%s: got suffrage %v, want Nonvoter", r.id, got)
		}
	}
	return c.allReady()
}

// TestSim_NonVoters tests that remote non-voters serve fresh reads under load, but are never promoted, never count
// toward the quorum, and never lead.
//
//test:tier gate
func TestSim_NonVoters(t *testing.T) {
	forEachSeed(t, seeds{quick: 2, long: 2}, func(t *testing.T, seed uint64) {
		const latency = 20 * time.Millisecond
		c := startSim(t, simOptions{seed: seed, latency: time.Millisecond, operations: true, wal: seed%2 == 0})
		c.waitLeader()
		voters := c.replicas()
		c.load.addReader() // one for each non-voter
		c.load.addReader()
		c.load.start()
		nonVoters := c.startNonVoters(2, latency)

		// They stay fresh, and remain non-voters for longer than a promotion would take.
		time.Sleep(promoteAfter)
		var worst time.Duration
		for range 1000 {
			time.Sleep(5 * time.Millisecond)
			for _, r := range nonVoters {
				staleness := mustRead(t, r.node(), Read{}).Staleness
				wantEqual(t, "staleness is known", staleness != StalenessUnknown, true)
				worst = max(worst, staleness)
			}
		}
		wantAtMost(t, "highest staleness", worst, 400*time.Millisecond)
		testutil.Must(t, c.checkNonVoters(nonVoters))

		// Two of three voters are a quorum, although only two of five members are up.
		longestStall := c.history.measureWriteStall()
		for _, r := range nonVoters {
			r.crash()
			time.Sleep(2 * time.Second)
		}
		c.followers()[0].replica.crash()
		time.Sleep(3 * time.Second)
		wantAtMost(t, "longest write stall", longestStall(), 500*time.Millisecond)
		c.healWithNonVoters(nonVoters, latency)

		// A voter succeeds a crashed leader.
		c.waitLeader().replica.crash()
		time.Sleep(3 * time.Second)
		wantEqual(t, "the new leader is a non-voter", c.waitLeader().replica.noVote, false)
		c.healWithNonVoters(nonVoters, latency)
		c.load.stop()
		c.waitConverged()

		// One of three voters is no quorum, although three of five members are up. Only stale reads work.
		voters[0].crash()
		voters[1].crash()
		time.Sleep(5 * time.Second)
		if leader := c.leader(); leader != nil {
			t.Errorf("without a quorum: got leader %s, want none", leader.id)
		}
		for _, r := range nonVoters {
			c.checkRead(r.node(), Read{}, time.Second)
			bounded := Read{Consistency: Bounded, MaxStaleness: time.Second}
			_, err := r.node().Read(timeoutContext(t, time.Second), bounded)
			if !errors.Is(err, ErrStale) && !retryable(err) {
				t.Errorf("bounded read on %s: got %v, want ErrStale or a retryable error", r.id, err)
			}
		}
		c.healWithNonVoters(nonVoters, latency)

		c.load.start()
		time.Sleep(time.Second)
		c.load.stop()
		c.waitConverged()
		for _, node := range c.members() {
			c.load.verify(node)
		}
		c.history.mu.Lock()
		defer c.history.mu.Unlock()
		for term, id := range c.history.leaders {
			if c.replica(id).noVote {
				t.Errorf("term %d: got leader %s, want a voter", term, id)
			}
		}
	})
}

// TestSim_DistantNonVoterFallsBehind tests that a non-voter that cannot keep up reports its staleness, does not delay
// commits, and catches up when the load ends. A replica receives 64 entries per round trip (docs/sizing.md#scaling).
//
//test:tier gate
func TestSim_DistantNonVoterFallsBehind(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startSim(t, simOptions{seed: 1, latency: 100 * time.Microsecond, tune: noSnapshots})
		distant := c.startNonVoters(1, 80*time.Millisecond)[0]
		leader := c.waitLeader()
		longestStall := c.history.measureWriteStall()
		for end := time.Now().Add(3 * time.Second); time.Now().Before(end); {
			entry := noopEntry()
			applied, err := leader.Propose(t.Context(), entry)
			testutil.Must(t, err)
			c.history.recordAck(leader.id, entry, applied)
		}
		wantAtMost(t, "longest write stall", longestStall(), 50*time.Millisecond)
		wantAtLeast(t, "staleness", mustRead(t, distant.node(), Read{}).Staleness, 200*time.Millisecond)
		c.waitConverged()
	})
}

// TestBootstrap_IgnoresNonVoters tests that voters and non-voters can share a --join list. Only the voters bootstrap
// the cluster, even if the non-voters have the smallest IDs.
func TestBootstrap_IgnoresNonVoters(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := newSim(t, simOptions{fakeFSM: true})
		ids := []string{"a1", "a2", "n3", "n4", "n5"}
		for _, id := range ids {
			c.addEmpty(id, 3, ids...)
		}
		nonVoters := c.replicas()[:2]
		for _, r := range nonVoters {
			r.bootstrapExpect, r.noVote = 1, true
		}
		c.startAll()
		waitFor(t, "all members are ready", func() error { return c.checkNonVoters(nonVoters) })
	})
}
