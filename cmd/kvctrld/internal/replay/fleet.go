package replay

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// endOfTrace is later than any time of a trace.
const endOfTrace = time.Duration(1 << 62)

// Fleet is a set of simulated MP servers, with one engine each.
type Fleet struct {
	simulated    *simserver.Fleet
	servers      []*server
	started      bool
	prefillSpeed float64 // tokens per second of each engine
}

// server is an MP server whose engine prefills one prompt at a time. All times are trace times.
type server struct {
	*simserver.Server
	unavailable bool // the server is restarting and receives no requests
	queue       []*prefill
	running     *prefill
	finishTime  time.Duration // of the running prefill, or else of the last one
}

// prefill is a request at a server.
type prefill struct {
	arrival time.Duration
	prompt  []int64
}

// Result holds the measurements of one run.
type Result struct {
	*routing.Result
	FailedQueries int // requests that were routed without cache information
}

// NewFleet returns a fleet whose servers send cache events after Start. capacity is the size of each L1 in chunks, and
// prefillSpeed is in tokens per second.
func NewFleet(servers, capacity int, prefillSpeed float64, o simserver.Options) (*Fleet, error) {
	o.Capacity = capacity
	// A replay can run without a clock, so eviction must follow the stores.
	o.EvictionInterval = -1
	// A hit is a prefix on the chosen server, because the replay measures routing and not P2P.
	o.LocalLookups = true
	simulated, err := simserver.NewFleet(simserver.FleetOptions{Servers: servers, Name: o.ID, Server: o})
	if err != nil {
		return nil, err
	}
	f := &Fleet{simulated: simulated, prefillSpeed: prefillSpeed}
	for i := range servers {
		f.servers = append(f.servers, &server{Server: simulated.Server(i)})
	}
	return f, nil
}

// Start registers the servers with kvctrl. After an error, no server is running.
func (f *Fleet) Start(ctx context.Context) error {
	err := f.simulated.Start(ctx)
	f.started = err == nil
	return err
}

// Stop stops the servers that were started.
func (f *Fleet) Stop() error { return f.simulated.Stop() }

// Replay routes all requests of a trace. Only the policy routing.KVCtrl uses index. beforeRequest, which may be nil, is
// called with each request's arrival time. It can wait for that time and restart servers.
func (f *Fleet) Replay(
	ctx context.Context, t *trace.Trace, s routing.Scenario, index Index, beforeRequest func(time.Duration) error,
) (*Result, error) {
	s.Servers = len(f.servers)
	s.PrefillSpeed = f.prefillSpeed
	router := routing.NewRouter(t, s)
	router.Unavailable = func(server int) bool { return f.servers[server].unavailable }
	result := &Result{Result: routing.NewResult(len(f.servers))}
	cached := make([]int32, len(f.servers))
	for i := range t.Requests {
		request := &t.Requests[i]
		if beforeRequest != nil {
			if err := beforeRequest(request.Arrival); err != nil {
				return nil, err
			}
		}
		f.advance(request.Arrival, result)
		prompt := t.Prompt(request)
		if s.Policy == routing.KVCtrl && !index.Match(ctx, f, prompt, cached) {
			result.FailedQueries++
		}
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		chosen := f.servers[router.Route(request, t.Path(nil, request), cached)]
		chosen.queue = append(chosen.queue, &prefill{arrival: request.Arrival, prompt: prompt})
	}
	f.advance(endOfTrace, result)
	return result, nil
}

// advance runs all engines up to a trace time.
func (f *Fleet) advance(until time.Duration, result *Result) {
	for i := range f.servers {
		f.advanceServer(i, until, result)
	}
}

func (f *Fleet) advanceServer(i int, until time.Duration, result *Result) {
	s := f.servers[i]
	for {
		if s.running != nil {
			if s.finishTime > until {
				return
			}
			s.Serve(s.running.prompt)
			s.running = nil
		}
		if len(s.queue) == 0 {
			return
		}
		next := s.queue[0]
		s.queue[0] = nil
		s.queue = s.queue[1:]
		s.running = next
		hitTokens := s.Holds(next.prompt)
		s.finishTime = max(s.finishTime, next.arrival) + f.prefillTime(len(next.prompt)-hitTokens)
		result.Add(i, len(next.prompt), hitTokens, s.finishTime-next.arrival)
	}
}

func (f *Fleet) prefillTime(tokens int) time.Duration {
	return time.Duration(float64(tokens) / f.prefillSpeed * float64(time.Second))
}

// stopServer stops a server, and replaces it with an empty one that has not started yet.
func (f *Fleet) stopServer(i int) error {
	if f.started {
		if err := f.servers[i].Stop(); err != nil {
			return err
		}
	}
	replacement, err := f.simulated.Renew(i)
	f.servers[i].Server = replacement
	return err
}

// startServer starts the replacement that stopServer has created.
func (f *Fleet) startServer(ctx context.Context, i int) error {
	if !f.started {
		return nil
	}
	return f.servers[i].Start(ctx)
}
