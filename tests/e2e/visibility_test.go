package e2e

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

var admitsBeside = flag.Int("e2e.admits", 200_000, "background admits per second in BenchmarkVisibility")

// BenchmarkVisibility measures the time from an admit that a worker pushes to a follower
// until lookups on all three replicas find it, while workers at all replicas admit 200 000
// chunks per second and evict as many.
func BenchmarkVisibility(b *testing.B) {
	const (
		probes = 1000
		p50    = 5 * time.Millisecond
		p99    = 25 * time.Millisecond
	)
	c := StartCluster(b, 3, ClusterOptions{Args: []string{"--chunk-size", "16", "--hash", "builtin@0"}})
	followers := c.Followers()
	stop := heavyAdmits(b, c, float64(*admitsBeside))
	w := startWorker(b, followers[0], simworker.Options{Instance: "probe", BatchOps: 1})
	// The other follower is the last to learn of an admit, so it is queried first.
	replicas := []*client{
		{r: followers[1], http: c.client},
		{r: c.Leader(), http: c.client},
		{r: followers[0], http: c.client},
	}
	rng := rand.New(rand.NewPCG(uint64(time.Now().UnixNano()), 0))
	var (
		onAll           []time.Duration // from a push until all replicas find the chunk
		onOtherFollower []time.Duration // from a push until the other follower finds it
		lookups         []time.Duration // the latency of each lookup
	)
	for range probes {
		tokens := randomTokens(rng, 1)
		keys := w.Chunks(tokens)
		pushed := time.Now()
		w.StoreKeys(simworker.LocalCPU, keys)
		for i, replica := range replicas {
			for {
				asking := time.Now()
				hits, err := replica.lookup(tokens)
				if err != nil {
					b.Fatal(err)
				}
				lookups = append(lookups, time.Since(asking))
				if hits["probe"] == len(tokens) {
					break
				}
				if time.Since(pushed) > 10*time.Second {
					b.Fatalf("an admit is not visible on %s after 10 s.%s\nIf the queues are full and their first "+
						"batches are recent, the replicas take fewer than the requested %d admits per second, and "+
						"this one waits behind the others. Anything else is a bug.",
						replica.r.URL(""), describeBacklogs(replicas), *admitsBeside)
				}
				<-time.After(time.Millisecond) // Polling without a pause would slow down the replica.
			}
			if i == 0 {
				onOtherFollower = append(onOtherFollower, time.Since(pushed))
			}
		}
		onAll = append(onAll, time.Since(pushed))
		// Pause for a random time, so that the probes are not synchronized with the batches.
		<-time.After(time.Duration(rng.IntN(10_000)) * time.Microsecond)
	}
	rate := stop()
	slices.Sort(onAll)
	slices.Sort(onOtherFollower)
	slices.Sort(lookups)
	fmt.Printf("%s: %d admits pushed to a follower, until visible in lookups on all three replicas, at %.0f (asked "+
		"for %d) admits/s and as many evicts:\n", b.Name(), probes, rate, *admitsBeside)
	fmt.Printf("  p50 %s (want at most %s), p90 %s, p99 %s (want at most %s), worst %s; on the third alone p50 %s, "+
		"p99 %s; of that a lookup itself: p50 %s\n",
		quantile(onAll, 0.5), p50, quantile(onAll, 0.9), quantile(onAll, 0.99), p99, quantile(onAll, 1),
		quantile(onOtherFollower, 0.5), quantile(onOtherFollower, 0.99), quantile(lookups, 0.5))
	b.ReportMetric(float64(quantile(onAll, 0.5).Microseconds())/1000, "p50-ms")
	b.ReportMetric(float64(quantile(onAll, 0.99).Microseconds())/1000, "p99-ms")
	b.ReportMetric(rate, "admits/s")
	b.ReportMetric(0, "ns/op")
}

// describeBacklogs describes each replica: its term, whether it leads, its applied index, and its ingest queue.
func describeBacklogs(replicas []*client) (text string) {
	for _, c := range replicas {
		m, err := c.samples()
		if err != nil {
			text += fmt.Sprintf("\n  %s: %v", c.r.URL(""), err)
			continue
		}
		text += fmt.Sprintf("\n  %s: term %.0f, leading %.0f, applied %.0f of %.0f, %.0f of %.0f KiB in the queue, "+
			"whose first batch has waited for %.1f s", c.r.URL(""),
			m["kvctrl_raft_term"], m["kvctrl_raft_leading"], m["kvctrl_raft_applied_index"],
			m["kvctrl_raft_commit_index"],
			m["kvctrl_ingest_queue_bytes"]/1024, m["kvctrl_ingest_queue_max_bytes"]/1024,
			m["kvctrl_ingest_waiting_seconds"])
	}
	return text
}

// heavyAdmits starts a load of workers with full caches at all replicas, so that every
// admit evicts another chunk. stop ends it and returns the number of admits per second. The
// workers of backgroundAdmits are more realistic, but use too much CPU time for this rate.
func heavyAdmits(b *testing.B, c *Cluster, perSecond float64) (stop func() float64) {
	b.Helper()
	end := make(chan struct{})
	load := loadgen.Events{IP: c.Host(), Name: "background-", Workers: 12, Connections: 6, Batch: 100,
		Capacity: 1000, Holders: 1,
		Rate: 2 * perSecond, Stop: end}
	for _, r := range c.replicas {
		load.Pull = append(load.Pull, r.PullAddr())
		load.Reply = append(load.Reply, r.ReplyAddr())
		load.URLs = append(load.URLs, r.URL(""))
	}
	var figures *loadgen.EventStats
	group, ctx := errgroup.WithContext(b.Context())
	// If the benchmark fails before it calls stop, the error of the load does not matter.
	b.Cleanup(func() { _ = group.Wait() })
	group.Go(func() (err error) { // It runs until end is closed or the benchmark ends.
		figures, err = load.Run(ctx)
		return err
	})
	return func() float64 {
		close(end)
		if err := group.Wait(); err != nil {
			b.Fatal(err)
		}
		// Half of the operations are evictions.
		return float64(figures.Operations) / 2 / figures.Elapsed.Seconds()
	}
}
