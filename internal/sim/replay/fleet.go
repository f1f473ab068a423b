package replay

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// endOfTrace is later than any time of a trace.
const endOfTrace = time.Duration(1 << 62)

// Fleet is a set of simulated MP servers, with one engine each.
type Fleet struct {
	simulated    *simserver.Fleet
	servers      []*server
	started      bool
	prefillSpeed float64 // tokens per second of each engine
	tieBreaker   int     // rotates the order in which equally good servers are chosen
}

// server is an MP server whose engine prefills one prompt at a time. All times are trace times.
type server struct {
	*simserver.Server
	unavailable bool // the server is restarting and receives no requests
	queue       []*prefill
	running     *prefill
	finishTime  time.Duration // of the running prefill, or else of the last one
	// expectedIdle is the router's estimate of when the server will have finished all requests sent to it.
	expectedIdle time.Duration
}

// prefill is a request at a server.
type prefill struct {
	arrival time.Duration
	prompt  []int64
}

// Result holds the measurements of one policy.
type Result struct {
	Policy        string
	Requests      int
	PromptTokens  int
	HitTokens     int // prompt tokens that the chosen server had cached
	FailedQueries int // requests that were routed without cache information
	BusiestTokens int // prompt tokens of the server that received the most
	// Latencies holds the time from each request's arrival to the end of its prefill, in ascending order.
	Latencies []time.Duration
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

// Replay routes all requests with a policy. beforeRequest, which may be nil, is called with each request's arrival
// time. It can wait for that time and restart servers.
func (f *Fleet) Replay(
	ctx context.Context, requests []Request, policy Policy, beforeRequest func(arrival time.Duration) error,
) (*Result, error) {
	result := &Result{Policy: policy.Name()}
	routedTokens := make([]int, len(f.servers))
	for i := range requests {
		request := &requests[i]
		if beforeRequest != nil {
			if err := beforeRequest(request.Arrival); err != nil {
				return nil, err
			}
		}
		f.advance(request.Arrival, result)
		prompt := request.Prompt()
		chosen, queryFailed, err := policy.Choose(ctx, f, request, prompt)
		if err != nil {
			return nil, err
		}
		if queryFailed {
			result.FailedQueries++
		}
		routedTokens[chosen] += len(prompt)
		f.servers[chosen].queue = append(f.servers[chosen].queue, &prefill{arrival: request.Arrival, prompt: prompt})
	}
	f.advance(endOfTrace, result)
	result.BusiestTokens = slices.Max(routedTokens)
	slices.Sort(result.Latencies)
	return result, nil
}

// advance runs all engines up to a trace time.
func (f *Fleet) advance(until time.Duration, result *Result) {
	for _, s := range f.servers {
		f.advanceServer(s, until, result)
	}
}

func (f *Fleet) advanceServer(s *server, until time.Duration, result *Result) {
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
		s.queue = s.queue[1:]
		s.running = next
		hitTokens := s.Holds(next.prompt)
		s.finishTime = max(s.finishTime, next.arrival) + f.prefillTime(len(next.prompt)-hitTokens)

		result.Requests++
		result.PromptTokens += len(next.prompt)
		result.HitTokens += hitTokens
		result.Latencies = append(result.Latencies, s.finishTime-next.arrival)
	}
}

func (f *Fleet) prefillTime(tokens int) time.Duration {
	return time.Duration(float64(tokens) / f.prefillSpeed * float64(time.Second))
}

// chooseEarliestFinish returns the server that would finish a request first, given the number of tokens that each
// server is believed to have cached. It chooses an unavailable server only if all are unavailable.
func (f *Fleet) chooseEarliestFinish(request *Request, cachedTokens func(*server) int) int {
	f.tieBreaker++
	best, bestFinish := 0, time.Duration(math.MaxInt64)
	for n := range f.servers {
		i := (f.tieBreaker + n) % len(f.servers)
		s := f.servers[i]
		if s.unavailable {
			continue
		}
		finish := max(s.expectedIdle, request.Arrival) + f.prefillTime(request.Length-cachedTokens(s))
		if finish < bestFinish {
			best, bestFinish = i, finish
		}
	}
	f.servers[best].expectedIdle = bestFinish
	return best
}

// resetLoadEstimates clears the router's record of outstanding work, as a restart of the router does.
func (f *Fleet) resetLoadEstimates() {
	for _, s := range f.servers {
		s.expectedIdle = 0
	}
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
