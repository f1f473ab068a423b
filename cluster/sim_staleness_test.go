package cluster

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// TestSim_StalenessIsAnUpperBound tests that no replica ever understates its staleness. The hard case is a leader that
// hangs in a disk write: it cannot check its lease, so it still considers itself the leader while its successor
// commits.
//
//test:tier gate
func TestSim_StalenessIsAnUpperBound(t *testing.T) {
	forEachSeed(t, seeds{quick: 2, long: 4}, testStalenessIsAnUpperBound)
}

// damageLinks cuts 60% of the leader's outbound links and 20% of the others. With forceDeposal, it cuts all of the
// former and none of the latter. It also delays some of the remaining links.
func (c *simCluster) damageLinks(leader *simReplica, forceDeposal bool) {
	for _, from := range c.replicas() {
		for _, to := range c.idsExcept(from.id) {
			roll := c.rand.IntN(10)
			var cut bool
			switch {
			case forceDeposal:
				cut = from == leader
			case from == leader:
				cut = roll < 6
			default:
				cut = roll < 2
			}
			if cut {
				c.net.Cut(from.id, to)
			} else if roll < 4 {
				d := c.randomDuration(150 * time.Millisecond)
				c.net.Delay(from.id, to, d, d/2)
			}
		}
	}
}

func testStalenessIsAnUpperBound(t *testing.T, seed uint64) {
	cycles := max(faultCycles()/4, 12)
	replicas := 3
	if seed%2 == 1 {
		replicas = 5
	}
	c := startSim(t, simOptions{seed: seed, replicas: replicas, latency: time.Millisecond})
	c.load.slowdown = 2
	c.waitLeader()

	// Check the reported staleness of every replica every 4 ms.
	ctx, stopReading := context.WithCancel(t.Context())
	var reading sync.WaitGroup
	deposedReads := 0
	reading.Go(func() {
		for backoff.Sleep(ctx, 4*time.Millisecond) {
			leader := c.leader()
			for _, node := range c.nodes() {
				c.checkRead(node, Read{}, time.Second)
				if node != leader && node.IsLeader() && node.staleness() != StalenessUnknown {
					deposedReads++
				}
			}
		}
	})

	for cycle := range cycles {
		c.load.start()
		leader := c.leaderOrRandom()
		// Every other cycle forces the hard case: the leader hangs, and only its outbound links are cut.
		forceDeposal := cycle%2 == 0
		release := func() {}
		if forceDeposal || c.rand.IntN(3) > 0 {
			release = leader.disk.hang()
		}
		c.damageLinks(leader, forceDeposal)
		time.Sleep(500*time.Millisecond + c.randomDuration(2*time.Second))
		if c.rand.IntN(2) == 0 { // The disk recovers either before or after the network.
			release()
			release = func() {}
			time.Sleep(c.randomDuration(300 * time.Millisecond))
		}
		c.heal()
		time.Sleep(c.randomDuration(100 * time.Millisecond))
		release()
		c.load.stop()
		c.waitConverged()
		c.abortIfFailed(cycle)
	}
	stopReading()
	reading.Wait()

	// Guard against a run that passes because nothing happened.
	stats := c.history.stats()
	wantAtLeast(t, "terms", stats.terms, cycles/4)
	wantAtLeast(t, "reads with a known staleness", stats.knownStalenessReads, 100*cycles)
	wantAtLeast(t, "reads on a deposed leader", deposedReads, cycles)
}
