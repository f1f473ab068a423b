package cluster

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/syncutil/clustertime"
	"github.com/kvctrl/kvctrl/registry"
)

// These make what a replica has for MP servers (sim_plane_test.go).
var (
	NewSimOutbox func(*Node, *directory.Directory) SimOutbox
	NewSimTasks  func(SimLog, *directory.Directory, SimFleet) []LeaderTask // repairs, and the ends of leases
)

// SimOutbox takes batches of MP servers until the end.
type SimOutbox interface {
	Put(ctx context.Context, b directory.Batch) (directory.Verdict, error)
	Serve(end <-chan struct{})
}

// SimLog is Node.Propose.
type SimLog interface {
	Propose(ctx context.Context, entry []byte) (Applied, error)
}

// SimFleet lists what a server has in a backend, with sizes.
type SimFleet interface {
	List(server, backend string) (keys []chunks.Key, sizes []int64, shared bool)
}

// lateLog is the log of a node that has not been started yet.
type lateLog struct{ life *simLife }

func (l lateLog) Clock() *clustertime.Clock { return l.life.clock }

func (l lateLog) Propose(ctx context.Context, entry []byte) (Applied, error) {
	select {
	case <-l.life.begun:
		return l.life.Propose(ctx, entry)
	case <-ctx.Done():
		return Applied{}, ctx.Err()
	}
}

// MP servers report to whichever replica answers, while the cluster is taken apart. They
// restart, also with a clock that was set back, leave, and are forgotten by mistake. After each
// time all replicas have the same state, and it is what the servers hold, except where the state
// itself says that something was lost.
//
// One seed again: go test -race -run TestSim_Fleet ./cluster -sim.seed 7
func TestSim_Fleet(t *testing.T) { withSeeds(t, 2, 12, reportAndHeal) }

// withSeeds runs a test with a tenth of -sim.runs seeds. Its short form has as many seeds as given, and two thirds of
// the cycles.
func withSeeds(t *testing.T, short, cycles int, run func(t *testing.T, seed uint64, cycles int)) {
	runs := max(*simRuns/10, 1)
	if testing.Short() {
		runs, cycles = short, cycles*2/3
	}
	first, last := simSeeds(runs)
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			simulated(t, func(t *testing.T) { run(t, seed, cycles) })
		})
	}
}

func reportAndHeal(t *testing.T, seed uint64, cycles int) {
	f := newMPFleet(seed)
	c := startSim(t, simOptions{seed: seed, delay: time.Millisecond, wal: seed%2 == 0, fleet: f})
	f.c, c.load.pace = c, 8
	await(t, "the format level of leases", isTrue("not yet", func() bool {
		return c.mustLead().Status().FormatLevel >= registry.Level3
	}))
	for _, s := range f.servers {
		s.begin()
	}
	for cycle := range cycles {
		c.load.start()
		f.start()
		var faults []string
		for range 1 + c.rand.IntN(2) {
			fault := simFaults[c.rand.IntN(len(simFaults))]
			faults = append(faults, fault.name)
			fault.begin(c)
			c.wait(c.upTo(2 * time.Second))
		}
		c.heal()
		c.wait(c.upTo(300 * time.Millisecond))
		c.load.stop()
		f.stop()
		c.wait(time.Second) // for leases whose time was over
		index := c.settle()
		var worth map[string]chunks.Footprint
		for _, l := range c.up() {
			f.verify(l)
			before := worth
			if worth = l.machine.directory.Footprints(now(), time.Minute); before != nil && !maps.Equal(worth, before) {
				t.Errorf("%s: MP servers are worth %v, at another replica %v", l.NodeID(), worth, before)
			}
		}
		if t.Failed() {
			t.Fatalf("seed %d, cycle %d (%s), index %d\n%s", seed, cycle, strings.Join(faults, ", "), index, c.state())
		}
	}
	c.wait(3 * time.Minute) // for repairs, some three a minute
	last := c.settle()
	for _, l := range c.up() {
		f.verify(l)
	}
	d := c.mustLead().machine.directory
	repairs := d.RepairState().Repairs
	// With some seeds, no server that could list a pool is registered in the end.
	for _, l := range d.IncompletePools() {
		if repairs == 0 && len(d.MountingServers(l.Pool)) > 0 {
			t.Errorf("nothing was repaired, although %+v can be", l)
		}
	}
	if _, got := c.h.replay(last).Digest(); got != c.h.digestAfter(last) {
		t.Errorf("a replica that was there all the time has digest %s after index %d, the others %s", got, last,
			c.h.digestAfter(last))
	}
	t.Logf("seed %d: %+v, %d repairs, %+v", seed, f.counts, repairs, c.h.seen())
	if n := f.counts; n.sure < 15*cycles || n.unsure < cycles/2 || n.equal < 100*cycles || n.restarts < cycles/4 {
		t.Error("too little has happened for this run to mean anything")
	}
}

// mpFleet is MP servers, and an operator who sets quotas, pins and leases.
type mpFleet struct {
	c        *simCluster
	servers  []*mpServer
	operator *mpOperator
	// forgets: now and then a leader whose clock is ahead forgets servers for good that are
	// only silent.
	forgets  bool
	stopping chan struct{}
	running  sync.WaitGroup

	attempts atomic.Int64 // that were in vain, or may have been

	mu     sync.Mutex // guards also the facts of all servers
	counts fleetCounts
}

// List is part of SimFleet.
func (f *mpFleet) List(server, backend string) (keys []chunks.Key, sizes []int64, shared bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range f.servers {
		for k, fact := range s.facts {
			at := mpPlaces[k.place]
			if at.Backend != backend || !at.Shared && s.id != server {
				continue
			}
			for place := range 2 {
				if shared = at.Shared; fact.size > 0 {
					keys = append(keys, s.key(k.chunk, place))
					sizes = append(sizes, fact.size)
				}
			}
		}
	}
	return keys, sizes, shared
}

// fleetCounts say what has happened: batches whose outcome the server knew or not, and what
// the state was found to be of what servers hold.
type fleetCounts struct{ sure, unsure, restarts, equal, lost int }

func newMPFleet(seed uint64) *mpFleet {
	f := &mpFleet{forgets: seed%4 == 0}
	for i := range 5 {
		s := &mpServer{f: f, id: fmt.Sprintf("mp-%d", i), relayed: i < 2,
			rand: rand.New(rand.NewPCG(seed, 300+uint64(i))), facts: map[mpKey]mpFact{}}
		f.servers = append(f.servers, s)
	}
	f.operator = &mpOperator{f: f, rand: rand.New(rand.NewPCG(seed, 400)), quotas: map[string]int64{},
		late: map[string]map[int64]bool{}, pins: map[int]int64{}, leases: map[int]int64{}}
	return f
}

func (f *mpFleet) start() {
	stopping := make(chan struct{})
	f.stopping = stopping
	for _, s := range f.servers {
		f.running.Go(func() { f.loop(s.rand, s.step); s.settle() })
	}
	f.running.Go(func() { f.loop(f.operator.rand, f.operator.step) })
}

func (f *mpFleet) stop() {
	close(f.stopping)
	f.running.Wait()
}

func (f *mpFleet) loop(r *rand.Rand, step func()) {
	for stopping := f.stopping; ; step() {
		select {
		case <-stopping:
			return
		case <-time.After(time.Duration(r.Int64N(int64(120 * time.Millisecond)))):
		}
	}
}

func (f *mpFleet) count(change func(*fleetCounts)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.counts)
}

// submit has an entry applied, however often it takes.
func (f *mpFleet) submit(r *rand.Rand, entry []byte) any {
	for began := time.Now(); time.Since(began) < time.Minute; <-time.After(
		time.Duration(1+r.IntN(50)) * time.Millisecond) {
		l := f.c.all()[r.IntN(3)].now()
		if l == nil {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		a, err := l.Submit(ctx, bytes.Clone(entry))
		cancel()
		if err == nil && !l.isDead() {
			return a.Result
		}
		f.attempts.Add(1)
		if err != nil && !retryable(err) {
			f.c.h.failf("%s: submit: %v", l.NodeID(), err)
		}
	}
	f.c.h.failf("an entry of an MP server was not applied for a minute\n%s", f.c.state())
	return nil
}

// verify holds a replica's state against what the servers know.
func (f *mpFleet) verify(l *simLife) {
	d := l.machine.directory
	streams := map[string]directory.Stream{}
	for _, s := range d.Streams() {
		streams[s.Instance] = s
	}
	lossy := map[directory.Pool]bool{}
	for _, loss := range d.IncompletePools() {
		lossy[loss.Pool] = true
	}
	for _, s := range f.servers {
		stream := streams[s.id]
		if !s.left && (stream.Incarnation != s.incarnation || stream.Seq != s.seq) {
			f.c.h.failf("%s: the stream of %s is %+v, want batch %d of %d", l.NodeID(), s.id, stream, s.seq,
				s.incarnation)
		}
		s.verify(l.NodeID(), d, stream.Gap || s.left, lossy)
	}
	f.operator.verify(l.NodeID(), d)
}
