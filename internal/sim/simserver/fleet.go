package simserver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// FleetOptions configure a Fleet.
type FleetOptions struct {
	Servers int // default 1
	// Name is the prefix of the servers' names; server i is called Name followed by i. Default
	// "mp-".
	Name string
	// Seed determines the prompts.
	Seed uint64
	// Server is the template of every server; ID is set by the fleet. Server i begins with
	// coordinator i mod len.
	Server   Options
	Workload simworker.WorkloadOptions
	// Configure, if set, adjusts the options of server i. It is called again for each restart.
	Configure func(i int, o *Options)
}

// Fleet is a number of servers and a workload. Life cycle: NewFleet, Start, then Step or Run as
// often as needed, Stop.
//
// Concurrency: Step and Run one at a time; everything else from any goroutine.
type Fleet struct {
	o       FleetOptions
	work    *simworker.Workload
	group   group
	mu      sync.Mutex // guards servers; it may be locked while group.mu is held
	servers []*Server
}

// NewFleet creates a fleet.
func NewFleet(o FleetOptions) (*Fleet, error) {
	o.Servers = cmp.Or(o.Servers, 1)
	o.Name = cmp.Or(o.Name, "mp-")
	if o.Servers < 1 {
		return nil, fmt.Errorf("simulated fleet: %d MP servers: want at least 1", o.Servers)
	}
	chunkSize := o.Server.withDefaults().ChunkSize
	f := &Fleet{o: o, work: simworker.NewWorkload(o.Seed, o.Servers, chunkSize, o.Workload)}
	for i := range o.Servers {
		s, err := newInGroup(f.options(i), &f.group)
		if err != nil {
			return nil, err
		}
		f.servers = append(f.servers, s)
	}
	return f, nil
}

func (f *Fleet) options(i int) Options {
	o := f.o.Server
	o.Peers = func() []*Server {
		f.mu.Lock()
		defer f.mu.Unlock()
		return slices.Clone(f.servers)
	}
	o.ID = fmt.Sprintf("%s%d", f.o.Name, i)
	if n := len(o.Coordinators); n > 0 {
		o.Coordinators = slices.Concat(o.Coordinators[i%n:], o.Coordinators[:i%n])
	}
	o.Port = o.withDefaults().Port + i
	if f.o.Configure != nil {
		f.o.Configure(i, &o)
	}
	return o
}

// Start starts all servers, in their order. After an error, none is running.
func (f *Fleet) Start(ctx context.Context) error {
	for i, s := range f.servers {
		if err := s.Start(ctx); err != nil {
			for _, started := range f.servers[:i] {
				err = errors.Join(err, started.Stop())
			}
			return err
		}
	}
	return nil
}

// Stop stops all servers and returns their errors.
func (f *Fleet) Stop() error {
	var all errgroup.Group
	for i := range f.servers {
		all.Go(f.Server(i).Stop)
	}
	return all.Wait()
}

// Server returns server i.
func (f *Fleet) Server(i int) *Server {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.servers[i]
}

// Restart kills server i and starts a new process with the same ID, an empty L1 and the same L2.
func (f *Fleet) Restart(ctx context.Context, i int) error {
	if err := f.Server(i).Kill(); err != nil {
		return err
	}
	s, err := f.Renew(i)
	if err != nil {
		return err
	}
	return s.Start(ctx)
}

// Renew replaces server i, which must have ended, with a new process that is not started yet. The new process keeps the
// contents of L2 and, like LMCache, does not announce them.
func (f *Fleet) Renew(i int) (*Server, error) {
	old := f.Server(i)
	o := f.options(i)
	o.Incarnation = max(time.Now().Unix(), old.opts.Incarnation+1)
	s, err := newInGroup(o, &f.group)
	if err != nil {
		return nil, err
	}
	old.mu.Lock()
	s.cache.InheritL2(old.cache)
	old.mu.Unlock()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.servers[i] = s
	return s, nil
}

// Step runs the next request: its server reads and stores the prompt.
func (f *Fleet) Step() simworker.Step {
	step := f.work.Next()
	f.Server(step.Instance).Serve(step.Tokens)
	return step
}

// Run calls Step perSecond times a second (0: as fast as the coordinator takes the events)
// until ctx ends.
func (f *Fleet) Run(ctx context.Context, perSecond float64) {
	began := time.Now()
	n := 0
	for ctx.Err() == nil {
		step := f.Step()
		n++
		if perSecond > 0 {
			backoff.Sleep(ctx, time.Until(began.Add(time.Duration(float64(n)/perSecond*float64(time.Second)))))
			continue
		}
		for f.Server(step.Instance).full() && backoff.Sleep(ctx, time.Millisecond) {
		}
	}
}

// Stats returns the sum over all servers.
func (f *Fleet) Stats() (sum Stats) {
	for i := range f.servers {
		st := f.Server(i).Stats()
		sum.Heartbeats += st.Heartbeats
		sum.Registered += st.Registered
		sum.Batches += st.Batches
		sum.Entries += st.Entries
		sum.Lost += st.Lost
		sum.Deletes += st.Deletes
		sum.Prefetches += st.Prefetches
		sum.SkippedKeys += st.SkippedKeys
		sum.OpenPrefetchJobs += st.OpenPrefetchJobs
		sum.TemporaryCopies += st.TemporaryCopies
		sum.Evicted += st.Evicted
		sum.PeerTimeouts += st.PeerTimeouts
		sum.LoadTimeouts += st.LoadTimeouts
		sum.LongestStall = max(sum.LongestStall, st.LongestStall)
		sum.L1 += st.L1
		sum.L2 += st.L2
	}
	return sum
}
