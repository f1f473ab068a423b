package e2e

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"regexp"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

const agentMaxIdleMiB = 64

var (
	fleetCoding   = flag.String("fleet-coding", "", "files of kv-cache-tester's trace, for BenchmarkFleetCapacity")
	fleetChat     = flag.String("fleet-chat", "", "file of Mooncake's conversation trace, for BenchmarkFleetCapacity")
	fleetRequests = flag.Int("fleet-requests", 400, "requests that BenchmarkFleetCapacity takes from each trace")
	fleetLMCache  = flag.String("fleet-lmcache", "", "the program lmcache, to include its coordinator")
)

const (
	// smallFleet gives each replica one agent.
	smallFleet = 3
	// maxCostGrowth limits the replicas' CPU time per request in a fleet of ten times the size.
	maxCostGrowth = 1.5
)

// BenchmarkFleetCapacity replays request traces against the recommended deployment, with evictions and a router. All
// costs are per request, and include the work that the processes do when idle. Run it with -benchtime 1x.
func BenchmarkFleetCapacity(b *testing.B) {
	defer debug.SetGCPercent(debug.SetGCPercent(400)) // See BenchmarkFleetAtRealSize.
	b.Run("short", func(b *testing.B) {
		compareWithRelease(b, shapeOf(readTrace(b, ""), 2**fleetRequests, smallFleet, 1))
	})
	for _, c := range []struct{ name, files string }{{"coding", *fleetCoding}, {"chat", *fleetChat}} {
		b.Run(c.name, func(b *testing.B) {
			if c.files == "" {
				b.Skipf("set -fleet-%s", c.name)
			}
			source := readTrace(b, c.files)
			for _, ranks := range []int{8, 1} {
				b.Run(fmt.Sprint("ranks=", ranks), func(b *testing.B) {
					compareWithRelease(b, shapeOf(source, *fleetRequests, smallFleet, ranks))
				})
			}
			shape := shapeOf(source, *fleetRequests, smallFleet, 8)
			b.Run("latency", func(b *testing.B) { measureQueryLatency(b, shape) })
			b.Run("log", func(b *testing.B) { measureLogGrowth(b, shape) })
			b.Run("lmcache", func(b *testing.B) { compareWithLMCache(b, shapeOf(source, *fleetRequests/25+1, 1, 8)) })
			if c.name == "coding" { // Its sample has too few conversations for a large fleet.
				return
			}
			b.Run("kv-events", func(b *testing.B) {
				shape.kvEvents = true
				measureAlone(b, shape)
			})
			b.Run("growth", func(b *testing.B) { measureGrowth(b, source) })
		})
	}
}

func shapeOf(source *trace.Trace, requests, servers, ranks int) fleetShape {
	return fleetShape{servers: servers, ranks: ranks, requests: sampleRequests(source, requests, servers)}
}

// costs holds resource usage by the unit with which the benchmark reports it.
type costs map[string]float64

func (c costs) report(b *testing.B, prefix string) {
	b.ReportMetric(0, "ns/op")
	for unit, value := range c {
		b.ReportMetric(value, prefix+unit)
	}
}

// usage returns what the deployment has used since it started.
func (d *deployment) usage() costs {
	stats := d.Stats()
	used := costs{"sent-kB": float64(d.link.sent.Load()) / 1e3, "events": float64(stats.Entries),
		"evicted-keys": float64(stats.Evicted)}
	for _, r := range d.replicas {
		used["replicas-ms"] += processCPU(d.t, r).Seconds() * 1e3
	}
	for _, a := range d.agents {
		used["agent-ms"] += cpuTimeOf(d.t, a.proc.cmd.Process.Pid).Seconds() * 1e3
	}
	return used
}

// measure replays a part of the deployment's requests, then sends their queries, and adds the costs to total.
func (d *deployment) measure(part []tracedRequest, total costs) {
	n := float64(len(d.requests))
	before, began := d.usage(), time.Now()
	d.replay(part)
	d.settle()
	after, took := d.usage(), time.Since(began)
	for unit := range after {
		total[unit] += (after[unit] - before[unit]) / n
	}
	inParallel(part, func(i int, r tracedRequest) { d.query(i, r) })
	queried, began := d.usage(), time.Now()
	total["query-ms"] += (queried["replicas-ms"] - after["replicas-ms"]) / n

	// The slower the replay, the more of the replicas' time goes to heartbeats and other periodic work.
	time.Sleep(took / 4)
	idleRate := (d.usage()["replicas-ms"] - queried["replicas-ms"]) / time.Since(began).Seconds()
	total["replicas-idle-ms"] += idleRate * took.Seconds() / n
	for _, r := range part {
		total["tokens"] += float64(r.tokens()) / n
	}
}

// applyTime returns the milliseconds per request in the serial apply loop. Its metric includes waits for a core, so the
// fastest replica is the most accurate.
func (d *deployment) applyTime() float64 {
	var seconds []float64
	for _, r := range d.replicas {
		seconds = append(seconds,
			metricOf(d.t, r, `lmcache_coordinator_ingest_batch_apply_time_seconds_total{consumer="KeyDirectory"}`))
	}
	return slices.Min(seconds) * 1e3 / float64(len(d.requests))
}

// queueGrowth replays some requests with new prompts during an outage, and returns the queues' kB per request.
func (d *deployment) queueGrowth() float64 {
	defer d.settle()
	d.link.hold.Lock()
	defer d.link.hold.Unlock()
	d.seed++
	part := d.requests[:len(d.requests)/4+1]
	d.replay(part)
	return float64(d.queuedBytes()) / 1e3 / float64(len(part))
}

// measureInTurns alternates between two deployments, so that the machine affects both alike.
func measureInTurns(first, second *deployment) (ofFirst, ofSecond costs) {
	const turns = 4
	ofFirst, ofSecond = costs{}, costs{}
	for turn := range turns {
		from, to := turn*len(first.requests)/turns, (turn+1)*len(first.requests)/turns
		first.measure(first.requests[from:to], ofFirst)
		second.measure(second.requests[from:to], ofSecond)
	}
	return ofFirst, ofSecond
}

// compareWithRelease measures this build beside the previous release.
func compareWithRelease(b *testing.B, shape fleetShape) {
	current := startDeployment(b, cmp.Or(*fleetBinary, Binary(b)), shape)
	previous := startDeployment(b, Released(b, previousRelease), shape)
	ours, theirs := measureInTurns(current, previous)
	ours["apply-ms"], theirs["apply-ms"] = current.applyTime(), previous.applyTime()
	ours["queue-kB"], theirs["queue-kB"] = current.queueGrowth(), previous.queueGrowth()
	ours.report(b, "")
	theirs.report(b, "previous-")
	current.agents[0].wantMemoryBelow(b, "VmRSS", "agent-MiB", agentMaxIdleMiB)
}

func measureAlone(b *testing.B, shape fleetShape) {
	d, total := startDeployment(b, cmp.Or(*fleetBinary, Binary(b)), shape), costs{}
	d.measure(shape.requests, total)
	total["apply-ms"] = d.applyTime()
	total.report(b, "")
}

// measureLogGrowth reports the size of a request's log entries, which the leader sends to each follower.
func measureLogGrowth(b *testing.B, shape fleetShape) {
	d := startDeployment(b, cmp.Or(*fleetBinary, Binary(b)), shape)
	follower := d.replicas[0]
	snapshot := metricOf(b, follower, "kvctrl_raft_snapshot_index")
	before := metricOf(b, follower, "kvctrl_raft_log_bytes_since_snapshot")
	d.replay(shape.requests)
	d.settle()
	grown := metricOf(b, follower, "kvctrl_raft_log_bytes_since_snapshot") - before
	if metricOf(b, follower, "kvctrl_raft_snapshot_index") != snapshot {
		b.Skip("a snapshot has reset the size of the log; reduce -fleet-requests")
	}
	costs{"log-kB": grown / 1e3 / float64(len(shape.requests))}.report(b, "")
}

// compareWithLMCache sends the same reports to LMCache's coordinator, which has neither agents nor POST /query.
func compareWithLMCache(b *testing.B, shape fleetShape) {
	if *fleetLMCache == "" {
		b.Skip("set -fleet-lmcache")
	}
	url, pid := startLMCacheCoordinator(b, *fleetLMCache)
	fleet, before := startTracedFleet(b, shape, func(int) string { return url }), cpuTimeOf(b, pid)
	fleet.replay(shape.requests)
	b.ReportMetric((cpuTimeOf(b, pid)-before).Seconds()*1e3/float64(len(shape.requests)), "lmcache-ms")
	measureAlone(b, shape)
}

// measureGrowth spreads the same requests over 20 and over 200 servers. It takes more requests than the other cases,
// so that the servers of the large fleet also send full reports and evict.
func measureGrowth(b *testing.B, source *trace.Trace) {
	start := func(servers int) *deployment {
		return startDeployment(b, cmp.Or(*fleetBinary, Binary(b)), shapeOf(source, 8**fleetRequests, servers, 8))
	}
	small, large := measureInTurns(start(20), start(200))
	small.report(b, "small-")
	large.report(b, "large-")
	growth := (large["replicas-ms"] + large["query-ms"]) / (small["replicas-ms"] + small["query-ms"])
	b.ReportMetric(growth, "growth")
	if growth > maxCostGrowth {
		b.Errorf("a request costs %.2f times as much in the large fleet, want at most %.1f\nsmall: %v\nlarge: %v",
			growth, maxCostGrowth, small, large)
	}
}

// measureQueryLatency finds the rate that the whole machine sustains, including the simulated servers, and then times
// the queries at half that rate. It needs an idle machine.
func measureQueryLatency(b *testing.B, shape fleetShape) {
	d := startDeployment(b, cmp.Or(*fleetBinary, Binary(b)), shape)
	d.replay(shape.requests[:1]) // A query for an unknown model fails.
	d.settle()
	began := time.Now()
	inParallel(shape.requests, func(i int, r tracedRequest) {
		d.query(i, r)
		d.serve(r)
	})
	d.flush()
	d.settle()
	interval := 2 * time.Since(began) / time.Duration(len(shape.requests))

	d.seed++
	began = time.Now()
	awaitTurn := func(i int) { time.Sleep(time.Until(began.Add(time.Duration(i) * interval))) }
	latencies := make([]time.Duration, len(shape.requests))
	var queries sync.WaitGroup
	for i, r := range shape.requests {
		queries.Go(func() { // A slow response must not delay the next query.
			awaitTurn(i)
			latencies[i] = d.query(i, r)
		})
	}
	inParallel(shape.requests, func(i int, r tracedRequest) {
		awaitTurn(i)
		d.serve(r)
	})
	queries.Wait()
	slices.Sort(latencies)
	costs{
		"requests/s":   1 / interval.Seconds(),
		"query-p50-ms": latencies[len(latencies)/2].Seconds() * 1e3,
		"query-p99-ms": latencies[len(latencies)*99/100].Seconds() * 1e3,
	}.report(b, "")
}

// wantMemoryBelow reports a field of the agent's /proc/PID/status, and fails if it reaches limitMiB.
func (a *agentProcess) wantMemoryBelow(b *testing.B, field, unit string, limitMiB float64) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", a.proc.cmd.Process.Pid))
	if err != nil {
		b.Fatal(err)
	}
	kib, _ := strconv.ParseFloat(string(regexp.MustCompile(field + `:\s*(\d+)`).FindSubmatch(status)[1]), 64)
	b.ReportMetric(kib/1024, unit)
	if kib/1024 >= limitMiB {
		b.Errorf("%s is %.0f, want less than %.0f", unit, kib/1024, limitMiB)
	}
}
