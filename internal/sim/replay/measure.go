package replay

import (
	"context"
	"errors"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// Measurement compares ways of choosing by playing the same requests to the same fleet.
type Measurement struct {
	Servers  int     // with one engine each
	Capacity int     // chunks in the memory of each; its disk has four times as many
	Compute  float64 // tokens that an engine computes in a second
	Speed    float64 // how many times as fast as the trace to ask kvctrld

	MemoryOnly bool   // no disks
	Forgets    int    // how often the router is started again meanwhile, and forgets what it has sent where
	Name       string // a prefix of the servers' names, and of their model's, which nobody else has
	Addrs      []string
	Key        string
	// Restarts are those of the servers meanwhile, if Every is not 0.
	Restarts Restarts
}

const (
	// serverAway is how long a restarted MP server is away, in the trace's time.
	serverAway = 30 * time.Second
	// serverLink is how many bytes a second an MP server can send to others: 100 Gbit/s.
	serverLink = 100e9 / 8
)

// Validate says which options do not go together.
func (m *Measurement) Validate() error {
	switch r := m.Restarts; {
	case m.Servers < 1 || m.Capacity < 1:
		return errors.New("--servers and --capacity must be at least 1")
	case m.Compute <= 0 || m.Speed <= 0:
		return errors.New("--compute and --speed must be greater than 0")
	case r.Every < 0 || r.Every > 0 && m.Servers < 2:
		return errors.New("--restart-every needs a positive duration and at least two servers")
	case r.Every > 0 && !m.MemoryOnly:
		return errors.New("--restart-every needs --memory-only, because simulated disks do not survive a restart")
	case (r.Drain || r.Warm) && r.Every == 0:
		return errors.New("--drain and --warm need --restart-every")
	}
	return nil
}

// Alone plays the requests in the ways that ask nobody, perfect knowledge first.
func (m *Measurement) Alone(ctx context.Context, requests []Request) (all []*Result, err error) {
	for _, w := range []Way{Perfect{}, &InTurn{}, ByHash{}} {
		f, err := NewFleet(m.Servers, m.Capacity, m.Compute, simserver.Options{
			ID: "alone-", Coordinators: m.Addrs, Flush: -1, MemoryOnly: m.MemoryOnly,
		})
		if err != nil {
			return nil, err
		}
		r, err := f.Play(ctx, requests, w, func(time.Duration) error { return ctx.Err() })
		if err != nil {
			return nil, err
		}
		all = append(all, r)
	}
	return all, nil
}

// Ask plays the requests with servers that report to the replicas, and a router that asks these.
func (m *Measurement) Ask(ctx context.Context, requests []Request) (r *Result, slowest time.Duration, err error) {
	restarts := &m.Restarts
	restarts.Away = serverAway
	clock := NewClock(m.Speed)
	f, err := NewFleet(m.Servers, m.Capacity, m.Compute, simserver.Options{
		ID: m.Name, Model: m.Name + "model", Coordinators: m.Addrs, Key: m.Key, MemoryOnly: m.MemoryOnly,
		Link: serverLink, Clock: clock,
	})
	if err != nil {
		return nil, 0, err
	}
	way := &Query{Addrs: m.Addrs, Key: m.Key, Model: m.Name + "model"}
	for i := range m.Forgets {
		way.Restarts = append(way.Restarts, requests[len(requests)*(i+1)/(m.Forgets+1)].At)
	}
	restarts.Ask, restarts.Clock = way, clock
	if err := f.Start(ctx); err != nil {
		return nil, 0, err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 30*time.Second)
		defer cancel()
		err = errors.Join(err, f.Stop(), way.Clean(ctx, f))
	}()
	began := clock.Now()
	r, err = f.Play(ctx, requests, way, func(at time.Duration) error {
		if !clock.Reach(ctx, began.Add(at)) {
			return context.Cause(ctx)
		}
		if restarts.Every == 0 {
			return nil
		}
		return restarts.Go(ctx, f, at)
	})
	return r, way.Took(), err
}
