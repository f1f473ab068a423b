package e2e

import (
	"fmt"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

// maxCostGrowth limits the CPU time per chunk in a fleet of ten times the size.
const maxCostGrowth = 1.5

// BenchmarkFleetCapacity runs the load of BenchmarkFleetAtRealSize against the recommended deployment: three secured
// replicas, and an agent for each MP server. It measures 4 servers, and then 40 servers with ten times as many chunks,
// which -fleet-chunks sets. Run it with -benchtime 1x.
func BenchmarkFleetCapacity(b *testing.B) {
	defer debug.SetGCPercent(debug.SetGCPercent(400)) // See BenchmarkFleetAtRealSize.
	var costs []time.Duration
	for _, servers := range []int{4, 40} {
		b.Run(fmt.Sprint("servers=", servers), func(b *testing.B) {
			costs = append(costs, measureCapacity(b, servers, *fleetChunks*servers/40))
		})
	}
	if len(costs) == 2 && costs[1].Seconds() > maxCostGrowth*costs[0].Seconds() {
		b.Errorf("a chunk costs %v in the large fleet, want at most %.1f times %v", costs[1], maxCostGrowth, costs[0])
	}
}

// measureCapacity returns the CPU time per new chunk of the busiest replica. The router uses only the leader, which is
// the worst case.
func measureCapacity(b *testing.B, servers, chunks int) time.Duration {
	const chunksPerReport = 100 // for each server
	secured := newSecurity(b)
	c := StartCluster(b, 3, ClusterOptions{Coordinator: true, security: secured,
		Args: []string{"--health-check-interval", "60", "--raft-multiplier", "5"}})
	endpoints := map[*Replica][]string{}
	for _, r := range c.LeaderLast() { // The replicas share an address, so each needs its own ports for KV events.
		var mapFile string
		mapFile, endpoints[r] = writeEventsMap(b, servers)
		r.Terminate()
		r.Restart(slices.Concat(r.opts.Args, []string{"--kv-events-map", mapFile})...)
	}
	leader, followers := c.Roles()
	router := countEvents(b, endpoints[leader])
	var agents []int
	f := startChatFleetWith(b, servers, leader, func(_ int, o *simserver.Options) {
		agent := newAgentProcess(b, c.urls(), secured.agentEnv...)
		agent.start()
		agents = append(agents, agent.proc.cmd.Process.Pid)
		o.Coordinators, o.Key, o.MemoryOnly = []string{agent.url}, securedAPIKey, false
		o.Heartbeat, o.PeerDiscovery = 0, 0 // LMCache's defaults
		o.Flush = time.Hour                 // The size of a report must not depend on the machine's speed.
	})

	seconds := func() map[string]float64 {
		return map[string]float64{
			"leader":   processCPU(b, leader).Seconds(),
			"follower": cpuTimeOf(b, followers[0].Pid(), followers[1].Pid()).Seconds() / 2,
			"agent":    cpuTimeOf(b, agents...).Seconds(),
			// The manual names these metrics as the measure of a cluster's headroom.
			"leader-metric": metricOf(b, leader, "process_cpu_seconds_total"),
			"leader-apply": metricOf(b, leader,
				`lmcache_coordinator_ingest_batch_apply_time_seconds_total{consumer="KeyDirectory"}`),
		}
	}
	before := seconds()
	f.withQueries(leader, func() { f.chat(chunks, chunksPerReport*servers) })
	stats := f.Stats()
	for _, r := range c.Replicas() {
		awaitPlacements(b, r, stats.L1+stats.L2)
	}
	if share := router.await(b.Context(), f.copies(), fleetTimeout(chunks)); share != 1 || stats.Lost > 0 {
		b.Errorf("the router knows %.2f%% of the copies, and %d events were lost; want all and none",
			100*share, stats.Lost)
	}
	if c.Leader() != leader {
		b.Error("the leader has changed")
	}

	newChunks, perChunk := float64(chunks*3/2), seconds()
	for name := range perChunk {
		perChunk[name] = (perChunk[name] - before[name]) / newChunks
		b.ReportMetric(perChunk[name]*1e6, name+"-us/chunk")
	}
	busiest := max(perChunk["leader"], perChunk["follower"])
	b.ReportMetric(float64(stats.Entries)/newChunks, "events/chunk")
	b.ReportMetric(tokensPerChunk/busiest, "tokens/core-s")
	return time.Duration(busiest * float64(time.Second))
}
