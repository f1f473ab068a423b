package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/registry"
)

// TestSim_GrayFailures tests the cluster with machines that misbehave without crashing, on top of the ordinary faults:
// one clock jumps by up to a day, disks stall, and clones of the volumes run. Leases must expire on time, and no clone
// may become a member or accept a write.
//
//test:tier gate
func TestSim_GrayFailures(t *testing.T) { forEachSeed(t, seeds{quick: 2, long: 2}, testGrayFailures) }

func testGrayFailures(t *testing.T, seed uint64) {
	cycles := quickOrLong(6, 9)
	c := startSim(t, simOptions{seed: seed, latency: time.Millisecond, wal: seed%2 == 0, fleet: newMPFleet(seed)})
	c.load.slowdown = 30
	c.waitFormatLevel(registry.BaseLevel)
	wrongClock := c.leaderOrRandom()
	leases := &simLeases{c: c, rand: rand.New(rand.NewPCG(seed, 2)), ends: map[int]time.Time{}}
	stopLeasing := leases.start()
	defer stopLeasing()

	// The faults decide how many leases are granted, so an unlucky run needs extra cycles.
	minLeases := 3 * cycles
	needsExtra := func(cycle int) bool { return leases.granted() < minLeases && cycle < 3*cycles }
	for cycle := 0; cycle < cycles || needsExtra(cycle); cycle++ {
		c.load.start()
		wrongClock.skew.Store(int64(c.randomDuration(2*day) - day))
		slow := c.leaderOrRandom()
		if c.rand.IntN(2) == 0 {
			slow = c.randomReplica()
		}
		slow.disk.stallFor(c.randomDuration(2 * time.Second))
		clones := c.cloneAll(fmt.Sprintf("copy%d-", cycle))
		clones = clones[:1+c.rand.IntN(3)] // One to three of them will run.
		time.Sleep(c.randomDuration(5 * time.Second))
		if c.rand.IntN(2) == 0 {
			c.randomReplica().crash()
		}
		for _, clone := range clones {
			clone.start()
		}

		var faults []string
		for range 1 + c.rand.IntN(2) {
			time.Sleep(time.Second + c.randomDuration(3*time.Second))
			for _, clone := range clones {
				c.wantExcluded(clone)
			}
			faults = append(faults, c.injectRandom(simFaults))
		}
		time.Sleep(c.randomDuration(2 * time.Second))
		c.heal()
		slow.disk.stallFor(0)
		c.load.stop()
		c.waitConverged()
		for _, clone := range clones {
			c.wantExcluded(clone)
			clone.crash()
		}
		c.abortIfFailed(cycle, faults...)
	}
	stopLeasing()
	time.Sleep(maxSimLease + 3*time.Second)
	c.waitConverged()
	leases.check(true)
	wantAtLeast(t, "granted leases", leases.granted(), minLeases)
}

const maxSimLease = 20 * time.Second

// simLeases takes leases with the cluster time of random replicas, as the API does, and checks them against the true
// time.
type simLeases struct {
	c    *simCluster
	rand *rand.Rand

	mu    sync.Mutex
	ends  map[int]time.Time // the true expiry time of each granted lease
	index uint64            // log index of the last granted lease
}

func (s *simLeases) granted() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.ends)
}

func leasedKey(i int) chunks.Key {
	return chunks.Key{Hash: fmt.Appendf(nil, "%032d", i), Model: "model", Rank: mpFamily.Ranks}
}

// start takes and checks leases in the background.
func (s *simLeases) start() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var done sync.WaitGroup
	done.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			s.take(ctx, i)
			s.check(false)
			time.Sleep(200 * time.Millisecond)
		}
	})
	return func() { cancel(); done.Wait() }
}

// take tries to lease key i on a random replica, with a random TTL.
func (s *simLeases) take(ctx context.Context, i int) {
	nodes := s.c.nodes()
	if len(nodes) == 0 {
		return
	}
	node := nodes[s.rand.IntN(len(nodes))]
	ttl := time.Second + time.Duration(s.rand.Int64N(int64(maxSimLease-time.Second)))
	if !node.Clock().Synced() {
		return
	}
	from := node.Clock().NotBeforeWall(node.Clock().Now())
	end := time.Now().Add(ttl)
	lease := directory.Lease{Until: from.Add(ttl).Unix() + 1} // rounded up to a whole second
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	entry := mpfsm.EncodeLease(s.rand.Uint64(), []chunks.Key{leasedKey(i)}, lease, directory.NoQuota)
	applied, err := node.Submit(ctx, entry)
	if err != nil || node.hasExited() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ends[i], s.index = end, applied.Index
}

// check verifies that no lease has expired early. If the cluster has been healthy for a while, it also verifies that
// none is overdue.
func (s *simLeases) check(healthy bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, node := range s.c.nodes() {
		if node.state.Applied() < s.index {
			continue
		}
		for i, end := range s.ends {
			switch held := node.state.directory.Pinned(leasedKey(i)) > 0; {
			case !held && time.Until(end) > 50*time.Millisecond:
				s.c.history.failf("%s: lease %d: got expired %v early, want active", node.NodeID(), i, time.Until(end))
			case held && healthy && time.Since(end) > 2*time.Second:
				s.c.history.failf("%s: lease %d: got active %v after its expiry, want expired",
					node.NodeID(), i, time.Since(end))
			}
		}
	}
}
