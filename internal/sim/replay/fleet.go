package replay

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// Fleet is a number of MP servers, with one engine each.
type Fleet struct {
	all     *simserver.Fleet
	servers []*server
	started bool
	speed   float64 // tokens that an engine computes in a second
	next    int     // the server that is asked first, so that equal ones take turns
}

// server computes one prompt after the other. Times are those of the trace.
type server struct {
	*simserver.Server
	away    bool // takes no requests
	waiting []*job
	now     *job          // what it computes
	done    time.Duration // when that is stored, or was
	expects time.Duration // when a router expects that all it has sent is done
}

type job struct {
	at     time.Duration
	prompt []int64
}

// Result is what a way has led to.
type Result struct {
	Way      string
	Requests int
	Tokens   int             // of all prompts
	Had      int             // of which the chosen server had them
	Blind    int             // requests for which nobody could say who has what
	Busiest  int             // tokens at the server with the most
	Waits    []time.Duration // from each request until its prompt was computed, in order
}

// NewFleet returns a fleet whose servers report to replicas once they are started. capacity is that of L1 in chunks.
func NewFleet(servers, capacity int, speed float64, o simserver.Options) (*Fleet, error) {
	name := o.ID
	o.Capacity = capacity
	// A replay can run without a clock, so eviction must follow the stores. A hit is a prefix on the chosen server,
	// because the replay measures routing and not P2P.
	o.EvictionInterval = -1
	o.LocalLookups = true
	all, err := simserver.NewFleet(simserver.FleetOptions{Servers: servers, Name: name, Server: o})
	if err != nil {
		return nil, err
	}
	f := &Fleet{all: all, speed: speed}
	for i := range servers {
		f.servers = append(f.servers, &server{Server: all.Server(i)})
	}
	return f, nil
}

// Start registers the servers at the replicas. After an error, none is running.
func (f *Fleet) Start(ctx context.Context) error {
	err := f.all.Start(ctx)
	f.started = err == nil
	return err
}

// Stop ends servers that were started.
func (f *Fleet) Stop() error { return f.all.Stop() }

// Play sends all requests where a way says. pace, which may be nil, is called before each request: it waits until it is
// time, and may restart servers.
func (f *Fleet) Play(
	ctx context.Context, requests []Request, w Way, pace func(at time.Duration) error,
) (*Result, error) {
	r := &Result{Way: w.Name()}
	load := make([]int, len(f.servers))
	for i := range requests {
		at, prompt := requests[i].At, requests[i].Prompt()
		if pace != nil {
			if err := pace(at); err != nil {
				return nil, err
			}
		}
		for _, s := range f.servers {
			f.advance(s, at, r)
		}
		to, blind, err := w.Choose(ctx, f, at, prompt)
		if err != nil {
			return nil, err
		}
		if blind {
			r.Blind++
		}
		load[to] += len(prompt)
		f.servers[to].waiting = append(f.servers[to].waiting, &job{at, prompt})
	}
	for _, s := range f.servers {
		f.advance(s, 1<<62, r)
	}
	r.Busiest = slices.Max(load)
	slices.Sort(r.Waits)
	return r, nil
}

// advance lets a server work until a time.
func (f *Fleet) advance(s *server, until time.Duration, r *Result) {
	for {
		if s.now != nil {
			if s.done > until {
				return
			}
			s.Serve(s.now.prompt)
			s.now = nil
		}
		if len(s.waiting) == 0 {
			return
		}
		s.now, s.waiting = s.waiting[0], s.waiting[1:]
		had := s.Holds(s.now.prompt)
		s.done = max(s.done, s.now.at) + f.takes(len(s.now.prompt)-had)
		r.Requests++
		r.Tokens += len(s.now.prompt)
		r.Had += had
		r.Waits = append(r.Waits, s.done-s.now.at)
	}
}

// takes returns how long an engine computes so many tokens.
func (f *Fleet) takes(tokens int) time.Duration {
	return time.Duration(float64(tokens) / f.speed * float64(time.Second))
}

// soonest returns the server that would have computed a prompt first, if each has as much of it as known says. One that
// takes no requests gets none, unless there is no other.
func (f *Fleet) soonest(at time.Duration, length int, known func(i int) int) int {
	f.next++
	best, when := 0, time.Duration(math.MaxInt64)
	for n := range f.servers {
		i := (f.next + n) % len(f.servers)
		if f.servers[i].away {
			continue
		}
		if done := max(f.servers[i].expects, at) + f.takes(length-known(i)); done < when {
			best, when = i, done
		}
	}
	f.servers[best].expects = when
	return best
}

// forget makes a router's memory of what it has sent where empty, as after its restart.
func (f *Fleet) forget() {
	for _, s := range f.servers {
		s.expects = 0
	}
}
