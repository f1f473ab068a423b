package simworker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	zmq "github.com/pebbe/zmq4"
	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Endpoint has the addresses, host:port, of a controller's sockets for workers.
type Endpoint struct{ Pull, Reply string }

// FleetOptions configures a Fleet. Endpoints is required.
type FleetOptions struct {
	Instances int // default 1
	Ranks     int // workers per instance. Default 1
	// Seed determines the workload and everything that the workers choose at random.
	Seed uint64
	// Endpoints are distributed: worker i uses endpoint i mod len.
	Endpoints []Endpoint
	// Failover makes a worker switch to the next endpoint when its own fails, as it would behind a load balancer.
	Failover bool
	// Name is the prefix of the instance names; instance i is called Name followed by i.
	// Default "sim-".
	Name string
	// Idle, if set, names one more instance, which has the index Instances and no part in the workload.
	Idle string
	// Worker is the template of every worker; Instance, Rank, Pull, Reply, Seed, Peers
	// and Context are set by the fleet, and Port must be 0.
	Worker   Options
	Workload WorkloadOptions
	// Parallel is how many workers register at the same time. With the default of 1, they
	// register in the order of instances and ranks.
	Parallel int
}

// Fleet is a number of instances with all their ranks, and a workload. Life cycle:
// NewFleet, Start, then Step or Run as often as needed, Stop.
//
// Concurrency: Step and Run one at a time; everything else from any goroutine.
type Fleet struct {
	o     FleetOptions
	zctx  *zmq.Context
	peers Peers
	work  *Workload

	endpoints []Endpoint  // o.Endpoints, or the balancers in front of them
	balancers []*balancer // with o.Failover

	mu      sync.Mutex
	workers []*Worker // rank r of instance i is at i*Ranks+r
}

// NewFleet creates a fleet.
func NewFleet(o FleetOptions) (*Fleet, error) {
	o.Instances = cmp.Or(o.Instances, 1)
	o.Ranks = cmp.Or(o.Ranks, 1)
	o.Name = cmp.Or(o.Name, "sim-")
	o.Parallel = cmp.Or(o.Parallel, 1)
	o.Worker = o.Worker.withDefaults()
	if len(o.Endpoints) == 0 {
		return nil, errors.New("simulated fleet: no endpoint to send to")
	}
	if o.Instances < 1 || o.Ranks < 1 || o.Parallel < 1 || o.Worker.Port != 0 || o.Worker.Deaf {
		return nil, fmt.Errorf("simulated fleet: %d instances of %d ranks, %d in parallel, port %d, deaf %v: want at "+
			"least 1 of each, port 0, not deaf",
			o.Instances, o.Ranks, o.Parallel, o.Worker.Port, o.Worker.Deaf)
	}
	f := &Fleet{o: o, work: NewWorkload(o.Seed, o.Instances, o.Worker.ChunkSize, o.Workload)}
	f.workers = make([]*Worker, o.Instances*o.Ranks)
	if o.Idle != "" {
		f.workers = append(f.workers, make([]*Worker, o.Ranks)...)
	}
	return f, nil
}

// socketsPerWorker is how many sockets a worker has, and some more because closed ones linger.
const socketsPerWorker = 6

// Start starts and registers all workers. After an error, none is running.
func (f *Fleet) Start(ctx context.Context) error {
	zctx, err := zmq.NewContext()
	if err != nil {
		return fmt.Errorf("simulated fleet: %w", err)
	}
	if err := zctx.SetMaxSockets(64 + socketsPerWorker*len(f.workers)); err != nil {
		return errors.Join(fmt.Errorf("simulated fleet: %d workers: %w", len(f.workers), err), zctx.Term())
	}
	f.zctx = zctx
	f.endpoints = slices.Clone(f.o.Endpoints)
	if f.o.Failover {
		if err := f.startBalancers(); err != nil {
			return errors.Join(fmt.Errorf("simulated fleet: %w", err), f.Stop())
		}
	}
	starting, startCtx := errgroup.WithContext(ctx)
	starting.SetLimit(f.o.Parallel)
	for i := range f.workers {
		if startCtx.Err() != nil {
			break
		}
		starting.Go(func() error { return f.startWorker(startCtx, i) })
	}
	if err := starting.Wait(); err != nil {
		return errors.Join(err, f.Stop())
	}
	return nil
}

// startBalancers replaces each address in f.endpoints with that of a balancer that prefers it.
func (f *Fleet) startBalancers() error {
	for i := range f.endpoints {
		var pull, reply []string
		for _, e := range slices.Concat(f.o.Endpoints[i:], f.o.Endpoints[:i]) {
			pull = append(pull, e.Pull)
			reply = append(reply, e.Reply)
		}
		var err error
		if f.endpoints[i].Pull, err = f.addBalancer(pull); err != nil {
			return err
		}
		if f.endpoints[i].Reply, err = f.addBalancer(reply); err != nil {
			return err
		}
	}
	return nil
}

func (f *Fleet) addBalancer(replicas []string) (addr string, err error) {
	b, err := startBalancer(replicas)
	if err != nil {
		return "", err
	}
	f.balancers = append(f.balancers, b)
	return b.listener.Addr().String(), nil
}

func (f *Fleet) startWorker(ctx context.Context, i int) error {
	o := f.o.Worker
	o.Instance = fmt.Sprintf("%s%d", f.o.Name, i/f.o.Ranks)
	if i/f.o.Ranks == f.o.Instances {
		o.Instance = f.o.Idle
	}
	o.Rank, o.Ranks = int64(i%f.o.Ranks), f.o.Ranks
	e := f.endpoints[i%len(f.endpoints)]
	o.Pull, o.Reply = e.Pull, e.Reply
	if f.o.Failover { // A replica advertises its own heartbeat port, but also accepts heartbeats on its reply port.
		o.heartbeatAddr = e.Reply
	}
	o.Seed = f.o.Seed + uint64(i)
	o.Peers = &f.peers
	o.Context = f.zctx
	w, err := New(o)
	if err != nil {
		return err
	}
	if err := w.Start(ctx); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.workers[i] = w
	return nil
}

// Stop stops all workers and returns their errors.
func (f *Fleet) Stop() error {
	var stopping errgroup.Group
	for _, w := range f.Workers() {
		stopping.Go(w.Stop)
	}
	err := stopping.Wait()
	if f.zctx != nil {
		err = errors.Join(err, f.zctx.Term())
		f.zctx = nil
	}
	for _, b := range f.balancers {
		b.stop()
	}
	f.balancers = nil
	return err
}

// Workers returns the running workers, ordered by instance and rank.
func (f *Fleet) Workers() []*Worker {
	f.mu.Lock()
	defer f.mu.Unlock()
	var out []*Worker
	for _, w := range f.workers {
		if w != nil {
			out = append(out, w)
		}
	}
	return out
}

// Worker returns the worker for a rank of an instance.
func (f *Fleet) Worker(instance, rank int) *Worker {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.workers[instance*f.o.Ranks+rank]
}

// Restart kills a worker and starts it again: another process with the same name, an empty
// cache and numbers from 0.
func (f *Fleet) Restart(ctx context.Context, instance, rank int) error {
	if err := f.Worker(instance, rank).Kill(); err != nil {
		return err
	}
	return f.startWorker(ctx, instance*f.o.Ranks+rank)
}

// Step runs the next request: all ranks of its instance store its chunks.
func (f *Fleet) Step() Step {
	step := f.work.Next()
	keys := f.Worker(step.Instance, 0).Chunks(step.Tokens)
	for r := range f.o.Ranks {
		f.Worker(step.Instance, r).serve(len(step.Tokens), keys)
	}
	return step
}

// Run calls Step perSecond times a second (0: as fast as the controller accepts the events)
// until ctx ends.
func (f *Fleet) Run(ctx context.Context, perSecond float64) {
	began := time.Now()
	n := 0
	for ctx.Err() == nil {
		f.Step()
		n++
		if perSecond > 0 {
			backoff.Sleep(ctx, time.Until(began.Add(time.Duration(float64(n)/perSecond*float64(time.Second)))))
		}
	}
}

// Flush waits until all events have been passed to the sockets, for at most limit.
func (f *Fleet) Flush(limit time.Duration) bool {
	until := time.Now().Add(limit)
	for _, w := range f.Workers() {
		if !w.Flush(time.Until(until)) {
			return false
		}
	}
	return true
}

// Stats returns the sum over all workers.
func (f *Fleet) Stats() Stats {
	var sum Stats
	for _, w := range f.Workers() {
		st := w.Stats()
		sum.Sent.Messages += st.Sent.Messages
		sum.Sent.Operations += st.Sent.Operations
		sum.Sent.Lost += st.Sent.Lost
		sum.Heartbeats += st.Heartbeats
		sum.Syncs += st.Syncs
		sum.SyncsGood += st.SyncsGood
	}
	return sum
}
