// Package simrouter is a simulated request router. It sends simulated conversations to the instances of a simulated
// fleet, and learns where prompts are cached only through kvctrl's REST API, as a real router does.
package simrouter

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// Index is what a router can learn from kvctrl.
type Index interface {
	// Find returns the length of the prompt's cached prefix, by instance name.
	Find(ctx context.Context, prompt []int64) (map[string]int, error)
	// Draining returns the names of the instances that should get no requests.
	Draining(ctx context.Context) (map[string]bool, error)
}

// Options configure a router.
type Options struct {
	Index Index
	// RoundRobin makes the router ignore where prompts are cached.
	RoundRobin bool
	// Instances are the names of the fleet's instances. Serve runs a request on one of them.
	Instances []string
	Serve     func(instance int, prompt []int64)
	// Recurring prompts are requested now and then, in addition to the conversations.
	Recurring [][]int64
	ChunkSize int
	Seed      uint64
}

const (
	// recurringEvery is the number of requests after which a recurring prompt is sent.
	recurringEvery = 50
	// loadMemory is the approximate number of requests per instance that count as its current load.
	loadMemory = 8
	// maxImbalance is how many more of those requests than the least busy instance an instance may have.
	maxImbalance = 6
	// drainingInterval is how often the router asks which instances are draining.
	drainingInterval = time.Second
)

type router struct {
	Options
	load     []float64 // recent requests by instance, with exponential decay
	next     int       // for round robin
	draining map[string]bool
}

// Run sends requests until ctx ends, on average perSecond of them per second, or as fast as possible if that is 0.
func Run(ctx context.Context, o Options, perSecond float64) {
	r := &router{Options: o, load: make([]float64, len(o.Instances))}
	workload := simworker.NewWorkload(o.Seed, len(o.Instances), o.ChunkSize,
		simworker.WorkloadOptions{Conversations: 40 * len(o.Instances), PrefixChunks: 2, MaxTurns: 6})
	arrivals := rand.New(rand.NewPCG(o.Seed, 0))
	var refreshed time.Time
	due := time.Now()
	for n := 1; ctx.Err() == nil; n++ {
		if time.Since(refreshed) >= drainingInterval {
			if draining, err := o.Index.Draining(ctx); err == nil {
				r.draining = draining
			}
			refreshed = time.Now()
		}
		var prompt []int64
		if n%recurringEvery == 0 && len(o.Recurring) > 0 {
			prompt = o.Recurring[n/recurringEvery%len(o.Recurring)]
		} else {
			prompt = workload.Next().Tokens
		}
		o.Serve(r.route(ctx, prompt), prompt)
		if perSecond > 0 {
			gap := arrivals.ExpFloat64() / perSecond // in seconds, between the arrivals of a Poisson process
			due = due.Add(time.Duration(gap * float64(time.Second)))
			backoff.Sleep(ctx, time.Until(due))
		}
	}
}

// route returns the instance for a request.
func (r *router) route(ctx context.Context, prompt []int64) int {
	allDraining := len(r.draining) >= len(r.Instances)
	var candidates []int // starting after the previous choice, so that ties rotate
	for i := range r.Instances {
		instance := (r.next + i) % len(r.Instances)
		if !r.draining[r.Instances[instance]] || allDraining {
			candidates = append(candidates, instance)
		}
	}
	choice := candidates[0]
	if !r.RoundRobin {
		cached, _ := r.Index.Find(ctx, prompt) // Without a response, the router goes by load alone.
		choice = r.longestPrefix(candidates, cached)
	}
	decay := 1 - 1/float64(loadMemory*len(r.load))
	for i := range r.load {
		r.load[i] *= decay
	}
	r.load[choice]++
	r.next = choice + 1
	return choice
}

// longestPrefix returns the candidate with the longest cached prefix among those that are not overloaded. The least
// busy one wins a tie.
func (r *router) longestPrefix(candidates []int, cached map[string]int) int {
	leastBusy := candidates[0]
	for _, i := range candidates {
		if r.load[i] < r.load[leastBusy] {
			leastBusy = i
		}
	}
	best := leastBusy
	for _, i := range candidates {
		if r.load[i] > r.load[leastBusy]+maxImbalance {
			continue
		}
		gain := cached[r.Instances[i]] - cached[r.Instances[best]]
		winsTie := gain == 0 && r.load[i] < r.load[best]
		if gain > 0 || winsTie {
			best = i
		}
	}
	return best
}
