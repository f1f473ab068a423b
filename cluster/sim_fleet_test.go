package cluster

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// These constructors build a replica's components for MP servers. sim_plane_test.go sets them.
var (
	NewSimOutbox func(*Node, *directory.Directory) SimOutbox
	NewSimTasks  func(*Node, *directory.Directory, SimFleet) []LeaderTask // L2 repair and lease expiry
)

// SimOutbox commits the event batches of MP servers. Serve runs until end is closed.
type SimOutbox interface {
	Put(ctx context.Context, b directory.Batch) (directory.Verdict, error)
	Serve(end <-chan struct{})
}

// SimFleet lists the keys that a server has in an L2 backend, with their sizes.
type SimFleet interface {
	List(server, backend string) (keys []chunks.Key, sizes []int64, shared bool)
}

// TestSim_Fleet tests that the directory tracks what MP servers hold, despite partitions and crashes of the replicas.
// The servers report to random replicas, restart (sometimes with their clock set back), deregister and expire. After
// each cycle of faults, the directory must match their contents, except where it reports itself as incomplete.
//
//test:tier gate
func TestSim_Fleet(t *testing.T) { forEachSeed(t, seeds{quick: 2, long: 2}, testFleet) }

func testFleet(t *testing.T, seed uint64) {
	cycles := quickOrLong(8, 12)
	f := newMPFleet(seed)
	c := startSim(t, simOptions{seed: seed, latency: time.Millisecond, wal: seed%2 == 0, fleet: f})
	f.c = c
	c.load.slowdown = 8
	c.waitFormatLevel(registry.BaseLevel)
	for _, s := range f.servers {
		s.startProcess()
	}
	for cycle := range cycles {
		c.load.start()
		f.start()
		var faults []string
		for range 1 + c.rand.IntN(2) {
			faults = append(faults, c.injectRandom(simFaults))
			time.Sleep(c.randomDuration(2 * time.Second))
		}
		c.heal()
		time.Sleep(c.randomDuration(300 * time.Millisecond))
		c.load.stop()
		f.stop()
		time.Sleep(time.Second) // The leader removes expired leases.
		c.waitConverged()
		want := c.nodes()[0].state.directory.Footprints(now(), time.Minute)
		for _, node := range c.nodes() {
			f.verify(node)
			if got := node.state.directory.Footprints(now(), time.Minute); !maps.Equal(got, want) {
				t.Errorf("%s: got footprints %v, want %v as on the first replica", node.id, got, want)
			}
		}
		c.abortIfFailed(cycle, faults...)
	}
	time.Sleep(3 * time.Minute) // The leader repairs about three pools per minute.
	last := c.waitConverged()
	for _, node := range c.nodes() {
		f.verify(node)
	}
	d := c.waitLeader().state.directory
	repairs := d.RepairState().Repairs
	// A pool can be repaired only if a registered server can list it.
	for _, incomplete := range d.IncompletePools() {
		if repairs == 0 && len(d.MountingServers(incomplete.Pool)) > 0 {
			t.Errorf("got no repairs, want one of %+v", incomplete)
		}
	}
	_, replayed := c.history.replay(last).Digest()
	wantEqual(t, "digest after replaying the whole log", replayed, c.history.digestAfter(last))

	// Guard against a run that passes because nothing happened.
	t.Logf("%+v, %d repairs, %+v", f.counts, repairs, c.history.stats())
	wantAtLeast(t, "acknowledged batches", f.counts.acked, 15*cycles)
	wantAtLeast(t, "unacknowledged batches", f.counts.unacked, cycles/2)
	wantAtLeast(t, "matching copies", f.counts.matched, 100*cycles)
	wantAtLeast(t, "server restarts", f.counts.restarts, cycles/4)
}

// mpFleet is a set of modeled MP servers (sim_server_test.go) and their operator (sim_operator_test.go).
type mpFleet struct {
	c        *simCluster
	servers  []*mpServer
	operator *mpOperator
	// forgetsExpired timestamps some expirations two hours ahead, as a leader with a wrong clock would. The directory
	// then drops the expired servers' L1 contents.
	forgetsExpired bool
	stopping       chan struct{}
	running        sync.WaitGroup

	retries atomic.Int64 // failed attempts of submit, which may still be applied

	mu     sync.Mutex // also guards the servers' copies
	counts fleetCounts
}

// List implements SimFleet.
func (f *mpFleet) List(server, backend string) (keys []chunks.Key, sizes []int64, shared bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range f.servers {
		for k, held := range s.copies {
			holder := mpBackends[k.backend]
			isOnOtherServer := !holder.Shared && s.id != server
			if holder.Backend != backend || isOnOtherServer {
				continue
			}
			for rank := range 2 {
				shared = holder.Shared
				if held.size > 0 {
					keys = append(keys, s.key(k.chunk, rank))
					sizes = append(sizes, held.size)
				}
			}
		}
	}
	return keys, sizes, shared
}

type fleetCounts struct {
	acked, unacked int // event batches
	restarts       int
	matched        int // copies for which the directory was right
	excused        int // copies for which it was allowed to be wrong
}

func newMPFleet(seed uint64) *mpFleet {
	f := &mpFleet{forgetsExpired: seed%4 == 0}
	for i := range 5 {
		f.servers = append(f.servers, &mpServer{
			fleet:   f,
			id:      fmt.Sprintf("mp-%d", i),
			relayed: i < 2,
			rand:    rand.New(rand.NewPCG(seed, 300+uint64(i))), // Each actor has its own random sequence.
			copies:  map[mpCopyID]mpCopy{},
		})
	}
	f.operator = &mpOperator{
		fleet:         f,
		rand:          rand.New(rand.NewPCG(seed, 400)),
		quotas:        map[string]int64{},
		retriedQuotas: map[string]map[int64]bool{},
		pins:          map[int]int64{},
		leases:        map[int]int64{},
	}
	return f
}

// start runs the servers and the operator in the background until stop is called.
func (f *mpFleet) start() {
	f.stopping = make(chan struct{})
	for _, s := range f.servers {
		f.running.Go(func() {
			f.loop(s.rand, s.step)
			s.flush()
		})
	}
	f.running.Go(func() { f.loop(f.operator.rand, f.operator.step) })
}

func (f *mpFleet) stop() {
	close(f.stopping)
	f.running.Wait()
}

// loop calls step at random intervals until the fleet stops.
func (f *mpFleet) loop(r *rand.Rand, step func()) {
	stopping := f.stopping
	for {
		pause := time.Duration(r.Int64N(int64(120 * time.Millisecond)))
		select {
		case <-stopping:
			return
		case <-time.After(pause):
			step()
		}
	}
}

func (f *mpFleet) count(change func(*fleetCounts)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.counts)
}

// submit retries an entry on random replicas until it is applied, and returns its result.
func (f *mpFleet) submit(r *rand.Rand, entry []byte) any {
	pause := func() { time.Sleep(time.Duration(1+r.IntN(50)) * time.Millisecond) }
	for start := time.Now(); time.Since(start) < time.Minute; pause() {
		node := f.c.replicas()[r.IntN(3)].node()
		if node == nil {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		a, err := node.Submit(ctx, bytes.Clone(entry))
		cancel()
		if err == nil && !node.hasExited() {
			return a.Result
		}
		f.retries.Add(1)
		if err != nil && !retryable(err) {
			f.c.history.failf("Submit on %s: got %v, want success or a retryable error", node.NodeID(), err)
		}
	}
	f.c.history.failf("Submit: got errors for a minute, want success\n%s", f.c.describe())
	return nil
}

// verify compares a replica's directory with the state of the servers and the operator.
func (f *mpFleet) verify(node *simNode) {
	d := node.state.directory
	streams := map[string]directory.Stream{}
	for _, s := range d.Streams() {
		streams[s.Instance] = s
	}
	incomplete := map[directory.Pool]bool{}
	for _, loss := range d.IncompletePools() {
		incomplete[loss.Pool] = true
	}
	for _, s := range f.servers {
		stream := streams[s.id]
		isBehind := stream.Incarnation != s.incarnation || stream.Seq != s.seq
		if !s.deregistered && isBehind {
			f.c.history.failf("%s: stream of %s: got %+v, want batch %d of incarnation %d",
				node.NodeID(), s.id, stream, s.seq, s.incarnation)
		}
		s.verify(node.NodeID(), d, stream.Gap || s.deregistered, incomplete)
	}
	f.operator.verify(node.NodeID(), d)
}
