package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// Machines are wrong while alive: one clock is off by up to a day and jumps, disks are slow, and clones of the volumes
// run, on top of the ordinary faults. No lease ends early or outlives its end, no clone gets a vote or a write, and the
// usual invariants of the history hold.
//
// One seed again: go test -run TestSim_WrongMachines ./cluster -sim.seed 7
func TestSim_WrongMachines(t *testing.T) { withSeeds(t, 2, 9, wrongMachines) }

func wrongMachines(t *testing.T, seed uint64, cycles int) {
	c := startSim(t, simOptions{seed: seed, delay: time.Millisecond, wal: seed%2 == 0, fleet: newMPFleet(seed)})
	c.load.pace = 30
	await(t, "the format level of leases", isTrue("not yet", func() bool {
		return c.mustLead().Status().FormatLevel >= registry.Level3
	}))
	wrongClock := c.leaderOr()
	leases := &simLeases{c: c, rand: rand.New(rand.NewPCG(seed, 2)), ends: map[int]time.Time{}}
	stopLeasing := leases.start()
	defer stopLeasing()

	for cycle := range cycles {
		c.load.start()
		wrongClock.skew.Store(int64(c.upTo(2*day) - day))
		slow := c.leaderOr()
		if c.rand.IntN(2) == 0 {
			slow = c.pick()
		}
		slow.disk.stallFor(c.upTo(2 * time.Second))
		clones := c.cloneAll(fmt.Sprintf("copy%d-", cycle))[:1+c.rand.IntN(3)]
		c.wait(c.upTo(5 * time.Second))
		if c.rand.IntN(2) == 0 {
			c.pick().crash()
		}
		for _, clone := range clones {
			clone.start()
		}

		var faults []string
		for range 1 + c.rand.IntN(2) {
			c.wait(time.Second + c.upTo(3*time.Second))
			for _, clone := range clones {
				c.wantKeptOut(clone)
			}
			fault := simFaults[c.rand.IntN(len(simFaults))]
			faults = append(faults, fault.name)
			fault.begin(c)
		}
		c.wait(c.upTo(2 * time.Second))
		c.heal()
		slow.disk.stallFor(0)
		c.load.stop()
		index := c.settle()
		for _, clone := range clones {
			c.wantKeptOut(clone)
			clone.crash()
		}
		if t.Failed() {
			t.Fatalf("seed %d, cycle %d (%s), index %d\n%s", seed, cycle, strings.Join(faults, ", "), index, c.state())
		}
	}
	stopLeasing()
	c.wait(maxSimLease + 3*time.Second)
	c.settle()
	leases.check(true)
	if len(leases.ends) < 3*cycles {
		t.Errorf("only %d leases were granted", len(leases.ends))
	}
}

const maxSimLease = 20 * time.Second

// simLeases takes leases with the cluster time of random replicas, as the API does, and checks them against the true
// time.
type simLeases struct {
	c    *simCluster
	rand *rand.Rand

	mu    sync.Mutex
	ends  map[int]time.Time // the true end of each granted lease
	index uint64            // of the last one
}

func leasedKey(i int) chunks.Key {
	return chunks.Key{Hash: fmt.Appendf(nil, "%032d", i), Model: "model", Rank: mpFamily.Ranks}
}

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

func (s *simLeases) take(ctx context.Context, i int) {
	up := s.c.up()
	if len(up) == 0 {
		return
	}
	l, ttl := up[s.rand.IntN(len(up))], time.Second+time.Duration(s.rand.Int64N(int64(maxSimLease-time.Second)))
	if !l.Clock().Synced() {
		return
	}
	from := l.Clock().NotBeforeWall(l.Clock().Now())
	end, lease := time.Now().Add(ttl), directory.Lease{Until: from.Add(ttl).Unix() + 1}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	entry := coordinator.EncodeLease(s.rand.Uint64(), []chunks.Key{leasedKey(i)}, lease, directory.NoQuota)
	applied, err := l.Submit(ctx, entry)
	if err != nil || l.isDead() {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ends[i], s.index = end, applied.Index
}

// check verifies that no lease has ended early. If the cluster has been whole for a while, it also verifies that none
// has outlived its end.
func (s *simLeases) check(whole bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range s.c.up() {
		if l.machine.Applied() < s.index {
			continue
		}
		for i, end := range s.ends {
			switch held := l.machine.directory.Pinned(leasedKey(i)) > 0; {
			case !held && time.Until(end) > 50*time.Millisecond:
				s.c.h.failf("%s: lease %d has ended %v early", l.NodeID(), i, time.Until(end))
			case held && whole && time.Since(end) > 2*time.Second:
				s.c.h.failf("%s: lease %d still holds %v after its end", l.NodeID(), i, time.Since(end))
			}
		}
	}
}
