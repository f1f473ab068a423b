package simrouter

import (
	"context"
	"fmt"
	"slices"
	"testing"
)

// fleet is an Index of unlimited caches that is always up to date.
type fleet struct {
	caches   map[string]map[string]bool // instance -> cached prefixes
	draining map[string]bool
}

func (f *fleet) Draining(context.Context) (map[string]bool, error) { return f.draining, nil }

func (f *fleet) Find(_ context.Context, prompt []int64) (map[string]int, error) {
	cached := map[string]int{}
	for name, cache := range f.caches {
		for n := 1; n <= len(prompt) && cache[fmt.Sprint(prompt[:n])]; n++ {
			cached[name] = n
		}
	}
	return cached, nil
}

// run sends 2,000 requests to four instances, of which d is draining.
func run(t *testing.T, roundRobin bool) (hitRate float64, requests []int) {
	names := []string{"a", "b", "c", "d"}
	f := &fleet{caches: map[string]map[string]bool{}, draining: map[string]bool{"d": true}}
	for _, name := range names {
		f.caches[name] = map[string]bool{}
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	requests = make([]int, len(names))
	var sent, tokens, hits int
	serve := func(instance int, prompt []int64) {
		name := names[instance]
		cached, _ := f.Find(ctx, prompt)
		tokens += len(prompt)
		hits += cached[name]
		for n := range prompt {
			f.caches[name][fmt.Sprint(prompt[:n+1])] = true
		}
		requests[instance]++
		sent++
		if sent == 2000 {
			stop()
		}
	}
	Run(ctx, Options{Index: f, RoundRobin: roundRobin, Instances: names, ChunkSize: 1, Serve: serve}, 0)
	return float64(hits) / float64(tokens), requests
}

func TestRun_CacheAwareRoutingHitsMoreAndStaysBalanced(t *testing.T) {
	cacheAware, requests := run(t, false)
	roundRobin, _ := run(t, true)
	if cacheAware < roundRobin+0.1 {
		t.Errorf("got a hit rate of %.2f, want clearly more than round robin's %.2f", cacheAware, roundRobin)
	}
	active, draining := requests[:3], requests[3]
	isEven := slices.Max(active) <= slices.Min(active)*5/4
	if draining != 0 || !isEven {
		t.Errorf("got the requests %v, want an even spread and none for the draining instance", requests)
	}
}
