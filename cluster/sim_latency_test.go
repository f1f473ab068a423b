package cluster

import (
	"slices"
	"sync"
	"testing"
	"time"
)

// TestSim_EventVisibilityLatency tests that an event that arrives at a follower is soon applied on every replica. As in
// package ingest, each replica has one batch in flight, and an event waits for the next one. Virtual time counts only
// disk and network delays.
//
//test:tier gate
func TestSim_EventVisibilityLatency(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const batches = 500 // per replica
		c := startSim(t, simOptions{seed: 1, latency: 50 * time.Microsecond, tune: noSnapshots})
		c.commitNoop()
		leader := c.waitLeader()
		var mu sync.Mutex
		var ackLatencies, visibleLatencies []time.Duration
		var writers, observers sync.WaitGroup
		for i, r := range c.replicas() {
			w := newSimWriter(c, i, 1)
			writers.Go(func() {
				previous := time.Now()
				for range batches {
					begin := time.Now()
					// The event arrived at a random time while the previous batch was in flight.
					arrival := previous.Add(time.Duration(w.rand.Float64() * float64(begin.Sub(previous))))
					previous = begin
					a := w.write()
					if r.id == leader.NodeID() {
						continue
					}
					took := time.Since(begin)
					observers.Go(func() {
						for _, node := range c.nodes() {
							wantError(t, "WaitApplied", node.state.WaitApplied(t.Context(), a.Index), nil)
						}
						mu.Lock()
						defer mu.Unlock()
						ackLatencies = append(ackLatencies, took)
						visibleLatencies = append(visibleLatencies, time.Since(arrival))
					})
				}
			})
		}
		writers.Wait()
		observers.Wait()
		slices.Sort(ackLatencies)
		slices.Sort(visibleLatencies)
		t.Logf("acknowledged: p50 %v, p99 %v", percentile(ackLatencies, 50), percentile(ackLatencies, 99))
		t.Logf("visible: p50 %v, p99 %v", percentile(visibleLatencies, 50), percentile(visibleLatencies, 99))
		// A disk write takes 1 ms on average, which gives a median of 5.7 ms. It would be 6.9 ms if followers applied
		// committed entries only after writing the new ones of the same request.
		wantAtMost(t, "median time until visible", percentile(visibleLatencies, 50), 6300*time.Microsecond)
	})
}
