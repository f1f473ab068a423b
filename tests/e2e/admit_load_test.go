package e2e

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// admitLoad is a fleet that admits chunks at a given rate.
type admitLoad struct {
	fleet   *simworker.Fleet
	cancel  context.CancelFunc
	running sync.WaitGroup
	began   time.Time
	sent    uint64 // operations before began
}

// backgroundAdmits starts workers at all replicas, fills their caches, and starts the load.
func backgroundAdmits(b *testing.B, c *Cluster, perSecond float64) *admitLoad {
	b.Helper()
	const workers, capacity = 12, 1000
	o := simworker.FleetOptions{Instances: workers, Seed: 1, Parallel: 4,
		Worker: simworker.Options{ChunkSize: testChunkSize, Capacity: capacity}}
	for _, r := range c.replicas {
		o.Endpoints = append(o.Endpoints, simworker.Endpoint{Pull: r.PullAddr(), Reply: r.ReplyAddr()})
	}
	fleet, err := simworker.NewFleet(o)
	if err == nil {
		err = fleet.Start(b.Context())
	}
	if err != nil {
		b.Fatal(err)
	}
	a := &admitLoad{fleet: fleet}
	b.Cleanup(func() {
		if a.cancel != nil {
			a.cancel()
		}
		a.running.Wait()
		if err := fleet.Stop(); err != nil {
			b.Error(err)
		}
	})
	for i, w := range fleet.Workers() {
		w.StoreKeys(simworker.LocalCPU, randomKeys(rand.New(rand.NewPCG(1, uint64(i))), capacity))
	}
	if !fleet.Flush(30 * time.Second) {
		b.Fatal("the workers are not filled within 30 s")
	}
	ctx, cancel := context.WithCancel(context.Background())
	a.cancel, a.began, a.sent = cancel, time.Now(), fleet.Stats().Sent.Operations
	for i, w := range fleet.Workers() {
		a.running.Go(func() {
			rng := rand.New(rand.NewPCG(2, uint64(i)))
			stored := 0
			for tick(ctx, 10*time.Millisecond) {
				due := int(perSecond/workers*time.Since(a.began).Seconds()) - stored
				stored += w.StoreKeys(simworker.LocalCPU, randomKeys(rng, due))
			}
		})
	}
	return a
}

// stop ends the load and returns the number of admits per second. Each admit has evicted
// another chunk.
func (a *admitLoad) stop(b *testing.B) float64 {
	b.Helper()
	a.cancel()
	a.running.Wait()
	if !a.fleet.Flush(10 * time.Second) {
		b.Error("the admits are not sent within 10 s")
	}
	return float64(a.fleet.Stats().Sent.Operations-a.sent) / 2 / time.Since(a.began).Seconds()
}
