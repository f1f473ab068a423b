package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// prompts are the prompts that are stored once, on every rank of an instance, and never
// evicted.
//
// It is safe for concurrent use.
type prompts struct {
	mu     sync.Mutex
	hasher *lmcache.Hasher
	kept   []*keptPrompt
	seen   []seenPrompts // by each replica
	ever   map[*keptPrompt]bool
}

// seenPrompts are the prompts that a replica has found in its current epoch. It must find
// them from then on.
type seenPrompts struct {
	epoch  uint64
	list   []*keptPrompt
	inList map[*keptPrompt]bool // in list
}

func newPrompts(t *testing.T, replicas int) *prompts {
	t.Helper()
	profile, err := lmcache.ParseProfile("builtin@0")
	if err != nil {
		t.Fatal(err)
	}
	hasher, err := profile.NewHasher(testChunkSize)
	if err != nil {
		t.Fatal(err)
	}
	return &prompts{hasher: hasher, seen: make([]seenPrompts, replicas), ever: map[*keptPrompt]bool{}}
}

func (p *prompts) chunks(tokens []int64) (keys []lmcache.Key) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hasher.Start(tokens, false)
	for k, _, ok := p.hasher.Next(); ok; k, _, ok = p.hasher.Next() {
		keys = append(keys, k)
	}
	return keys
}

func (p *prompts) all() []*keptPrompt {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.kept)
}

// found records that replica i has found a prompt, in a given epoch.
func (p *prompts) found(k *keptPrompt, i int, epoch uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := &p.seen[i]
	if s.epoch != epoch {
		*s = seenPrompts{epoch: epoch, inList: map[*keptPrompt]bool{}}
	}
	if !s.inList[k] {
		s.inList[k] = true
		s.list = append(s.list, k)
	}
	p.ever[k] = true
}

// pick returns a random prompt that replica i has found in this epoch or, if known is false,
// any prompt.
func (p *prompts) pick(rng *rand.Rand, i int, epoch uint64) (k *keptPrompt, known bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.seen[i]
	if s.epoch == epoch && len(s.list) > 0 && rng.IntN(4) > 0 {
		return s.list[rng.IntN(len(s.list))], true
	}
	return p.kept[rng.IntN(len(p.kept))], false
}

// storePrompt stores one more prompt on all ranks of some instance.
func (l *clusterLoad) storePrompt(rng *rand.Rand) *keptPrompt {
	k := &keptPrompt{tokens: randomTokens(rng, keptChunks)}
	instance := rng.IntN(2 * len(l.clients))
	k.instance = l.churn.Worker(instance, 0).Instance()
	for rank := range 2 {
		l.churn.Worker(instance, rank).StoreKeys(simworker.LocalDisk, l.chunksOf(k.tokens))
	}
	l.prompts.mu.Lock()
	defer l.prompts.mu.Unlock()
	l.prompts.kept = append(l.prompts.kept, k)
	return k
}

// maxKept is how many prompts are kept for each instance, so that none is evicted.
const maxKept = workerCapacity / keptChunks / 2

// promptLoop stores prompts until the load stops.
func (l *clusterLoad) promptLoop(ctx context.Context) {
	rng := l.random(4)
	for n := 0; n < maxKept*2*len(l.clients) && tick(ctx, 100*time.Millisecond); n++ {
		l.storePrompt(rng)
	}
}

// lookupLatencies are the latencies of lookups on one replica.
type lookupLatencies struct {
	mu   sync.Mutex
	took []time.Duration
}

// lookupLoop looks prompts up on one replica, at the target rate, while it is live.
func (l *clusterLoad) lookupLoop(ctx context.Context, i int) {
	const clients = 4
	var wg sync.WaitGroup
	for a := range clients {
		wg.Go(func() {
			rng := l.random(5000 + uint64(i*clients+a))
			every := time.NewTicker(time.Duration(clients / l.target.lookups * float64(time.Second)))
			defer every.Stop()
			for {
				select {
				case <-ctx.Done():
					return
				case <-every.C:
				}
				if epoch, live := l.clients[i].r.Epoch(); live {
					l.checkLookup(rng, i, epoch)
				}
			}
		})
	}
	wg.Wait()
}

// checkLookup runs one lookup, which must succeed and find at least what the same replica found
// before.
func (l *clusterLoad) checkLookup(rng *rand.Rand, i int, epoch uint64) {
	k, known := l.prompts.pick(rng, i, epoch)
	began := time.Now()
	hits, err := l.clients[i].lookup(k.tokens)
	took := time.Since(began)
	if l.wentDown(i, epoch) {
		return
	}
	f := &l.lookups[i]
	f.mu.Lock()
	f.took = append(f.took, took)
	f.mu.Unlock()
	all := hits[k.instance] == len(k.tokens)
	switch {
	case err != nil:
		l.recordError(fmt.Errorf("a lookup on live replica %d, after %s: %w", i, took.Round(time.Millisecond), err))
	case known && !all:
		l.recordError(fmt.Errorf("replica %d found a prompt on %s earlier, but now returns %v", i, k.instance, hits))
	case all:
		l.prompts.found(k, i, epoch)
	}
}

// everSeen returns what any replica has found in any epoch.
func (p *prompts) everSeen() (seen []*keptPrompt) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, k := range p.kept {
		if p.ever[k] {
			seen = append(seen, k)
		}
	}
	return seen
}
