package routing

import (
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// Default transfer speeds, as multiples of the prefill speed.
const (
	DefaultL2Speedup  = 5
	DefaultP2PSpeedup = 10
)

// fleet is the servers of a scenario, with their engines.
type fleet struct {
	scenario *Scenario
	l1, l2   *caches // l2 is nil without L2, and has one cache if L2 is shared
	// By server: when its engine and its link to L2 and to its peers will have done their work.
	engineIdleAt, linkIdleAt []time.Duration
	onDisk                   []int32 // scratch space of match
}

func newFleet(t *trace.Trace, s *Scenario) *fleet {
	f := &fleet{
		scenario: s, l1: newCaches(t, s.Servers, s.Cache), onDisk: make([]int32, s.Servers),
		engineIdleAt: make([]time.Duration, s.Servers), linkIdleAt: make([]time.Duration, s.Servers),
	}
	if s.L2Capacity > 0 {
		f.l2 = newCaches(t, s.Servers, s.l2Size())
	}
	return f
}

// match sets cached to the prefill tokens that each server's cache would save. A prefix in a local L2 counts for less
// than its length, because reading it takes time. Shared storage is equally near to all servers.
func (f *fleet) match(path []trace.Segment, cached []int32) {
	f.l1.match(path, cached)
	if !f.scenario.hasLocalL2() {
		return
	}
	f.l2.match(path, f.onDisk)
	credit := max(1-f.scenario.PrefillSpeed/f.scenario.L2Speed, 0)
	if f.scenario.Policy == KVAware {
		credit = 1
	}
	for server, tokens := range f.onDisk {
		cached[server] += int32(credit * float64(max(tokens-cached[server], 0)))
	}
}

// serve runs a request on a server. It returns the cached tokens, and the time until the end of the prefill.
func (f *fleet) serve(server int, request *trace.Request, path []trace.Segment) (hit int32, wait time.Duration) {
	s := f.scenario
	hit = f.l1.serve(int32(server), request.Model, path, s.P2P)
	var transfer time.Duration
	if f.l1.fromPeers > 0 {
		transfer = timeFor(f.l1.fromPeers, s.P2PSpeed)
	}
	if f.l2 != nil {
		store := int32(server)
		if s.SharedL2 {
			store = 0
		}
		if stored := f.l2.serve(store, request.Model, path, false); stored > hit {
			transfer += timeFor(stored-hit, s.L2Speed)
			hit = stored
		}
	}
	prefill := timeFor(request.Length-hit, s.PrefillSpeed)
	f.engineIdleAt[server] = max(f.engineIdleAt[server], request.Arrival) + prefill
	end := f.engineIdleAt[server]
	if transfer > 0 { // Meanwhile, the engine works on other requests.
		f.linkIdleAt[server] = max(f.linkIdleAt[server], request.Arrival) + transfer
		end = max(end, f.linkIdleAt[server]+prefill)
	}
	return hit, end - request.Arrival
}

// timeFor returns how long a number of tokens takes at a speed in tokens per second.
func timeFor(tokens int32, speed float64) time.Duration {
	const longest = 24 * time.Hour // keeps the sum of many durations from overflowing
	return time.Duration(min(float64(tokens)/speed*float64(time.Second), float64(longest)))
}
