package reports

import (
	"bytes"
	"encoding/gob"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// Each replica is scraped twice a second, and is killed at any moment, even before it has passed a report on.
func TestTotals_NeverFallOrExceedTheTraffic(t *testing.T) {
	for seed := range uint64(3) {
		withCluster(t, func(t *testing.T, c *testCluster) {
			rng := rand.New(rand.NewPCG(seed, 0))
			anyReplica := func() string { return fmt.Sprint("n", 1+rng.IntN(3)) }
			engines := []*testEngine{c.startEngine("a"), c.startEngine("b")}
			settle()
			var sent uint64
			exported := map[string]uint64{}
			for step := range 600 {
				time.Sleep(500 * time.Millisecond)
				synctest.Wait()
				if rng.IntN(6) == 0 {
					e, tokens := engines[rng.IntN(2)], rng.Uint64N(1000)
					e.usage.Computed, sent = e.usage.Computed+tokens, sent+tokens
					c.replica(anyReplica()).Receive(e.ref, e.report())
				}
				for id, r := range c.replicas {
					if got := r.Fleet(nil).Total.Computed; r.HasTotals() {
						if got < exported[id] || got > sent {
							t.Fatalf("seed %d, %s: got %d after %d, of %d tokens", seed, id, got, exported[id], sent)
						}
						exported[id] = got
					}
				}
				if step%10 == 0 {
					c.start(anyReplica())
				}
			}
			if len(exported) != 3 || exported["n1"] < sent/2 {
				t.Errorf("seed %d: got the totals %v, want about %d on each replica", seed, exported, sent)
			}
		})
	}
}

func TestTotals_WaitForTheReplicaThatHasThem(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		c.run(time.Minute, pluginwire.Usage{Computed: 100}, c.startEngine("a"))
		settle()
		survivor := c.replica("n3")
		c.setReachable(survivor, false)
		c.kill("n2")
		c.start("n1")
		c.start("n2")
		time.Sleep(time.Minute)
		if c.replica("n1").HasTotals() || c.replica("n1").Engine("a") != nil {
			t.Error("a replica shows totals although it has heard only from another that has just started")
		}
		c.setReachable(survivor, true)
		settle()
		if r := c.replica("n1"); !r.HasTotals() || r.Fleet(nil).Total.Computed != 600 {
			t.Errorf("got %+v, want 600 computed tokens", r.Fleet(nil).Total)
		}

		c.kill("n2")
		c.kill("n3")
		c.start("n1")
		c.start("n2")
		time.Sleep(patience + time.Minute)
		if !c.replica("n1").HasTotals() {
			t.Error("a replica waits forever for one that is gone")
		}
	})
}

// After a power cut, one machine stays off, so every call to it takes its whole timeout.
func TestTotals_WaitNoLongerForASilentReplica(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		c.mu.Lock()
		c.silent = "n3"
		c.mu.Unlock()
		c.kill("n2")
		c.kill("n3")
		c.start("n1")
		c.start("n2")
		c.run(patience+2*heartbeatInterval, pluginwire.Usage{Computed: 1}, c.startEngine("a"))
		if !c.replica("n1").HasTotals() || !c.replica("n2").HasTotals() {
			t.Errorf("a replica has no totals after %v", patience)
		}
	})
}

// Prometheus takes a counter that restarts from 0 for what it is, but not one that repeats earlier traffic.
func TestTotals_StartFromZeroIfAllReplicasRestart(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		young := c.startEngine("a")
		c.run(time.Minute, pluginwire.Usage{Computed: 100}, young)
		c.kill("n2")
		c.kill("n3")
		for _, id := range []string{"n1", "n2", "n3"} {
			c.start(id)
		}
		c.run(2*heartbeatInterval, pluginwire.Usage{Computed: 1}, young)
		settle()
		if got := c.replica("n2").Fleet(nil).Total.Computed; got != 1 {
			t.Errorf("got %d computed tokens, want the 1 since the first report", got)
		}
	})
}

func TestTotals_OfTenThousandEnginesAreCopied(t *testing.T) {
	withCluster(t, func(t *testing.T, c *testCluster) {
		settle()
		c.kill("n2")
		c.kill("n3")
		source := c.replica("n1")
		source.lock()
		l := source.ledger
		l.Now, source.origin = hitrate.Window, time.Now().Add(-hitrate.Window)
		busy := counts{Requests: 1000, VLLM: 1e6, LMCache: 1e6, Computed: 1e6, Evicted: 1e5, Compared: 3e6}
		for i := range 10_000 {
			worker := registry.WorkerRef{Instance: fmt.Sprintf("vllm-%036d", i)}
			l.enter(reading{ID: runID{WorkerRef: worker, Run: rand.Uint64()}, Uptime: time.Minute, Usage: busy})
			account := &l.Engines[worker.Instance].Account
			for start := hitrate.Window; len(account.Samples) < 20; start += hitrate.PeriodLength {
				account.addSample(busy, start)
			}
		}
		source.mu.Unlock()

		c.start("n2")
		settle()
		last := fmt.Sprintf("vllm-%036d", 9999)
		if r := c.replica("n2"); !r.HasTotals() || r.Fleet(nil).Total.Computed != 1e10 || r.Engine(last) == nil {
			t.Errorf("got %+v, want the totals of all engines", r.Fleet(nil).Total)
		}
		copied := source.copies.byRequester[c.replica("n2").Collector.id]
		if size := len(copied.encoded()); size <= maxResponseBytes {
			t.Errorf("the ledger has only %d bytes, so it fits into one response", size)
		}
	})
}

// A rolling upgrade restarts replicas beside those of the previous release.
func TestLedger_OfThePreviousReleaseIsUnderstood(t *testing.T) {
	type oldAccount struct{ Total pluginwire.Usage }
	old := struct {
		Now   time.Duration
		Fleet oldAccount
	}{time.Hour, oldAccount{pluginwire.Usage{Requests: 1, VLLM: 2, LMCache: 3, Peer: 4, Computed: 5, Evicted: 6,
		Cleared: 7, Evictions: 8, EvictionAgeMs: 9}}}
	var encoded bytes.Buffer
	got := newLedger()
	if err := gob.NewEncoder(&encoded).Encode(old); err != nil {
		t.Fatal(err)
	}
	if err := gob.NewDecoder(&encoded).Decode(got); err != nil || got.Fleet.Total != countsOf(old.Fleet.Total) {
		t.Errorf("got %+v and the error %v, want %+v", got.Fleet.Total, err, old.Fleet.Total)
	}
}
