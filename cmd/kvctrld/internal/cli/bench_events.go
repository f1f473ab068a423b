package cli

import (
	"errors"
	"fmt"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
)

// This file has the cache event benchmarks: bench events for the controller, and bench mp-events for the coordinator.

// newBenchEvents returns the command bench events, which measures how fast the controller ingests cache events.
func newBenchEvents() *cobra.Command {
	var b benchOptions
	var load loadgen.Events
	var hold bool
	cmd := &cobra.Command{
		Use:   "events",
		Short: "measure cache event throughput for in-process engines",
		Long: "Registers one worker per instance and sends admit and evict events in batches. The measurement ends " +
			"when every --addr reports all keys. Unlike those of kvctrld simulate, the workers share connections, " +
			"send no heartbeats and accept no operations.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			err := configError(
				b.validateControllerFlags(),
				checkPositive("workers", load.Workers),
				checkPositive("holders", load.Holders),
				checkPositive("batch", load.Batch),
			)
			if err != nil {
				return err
			}
			hasLimit := b.duration > 0 || load.Operations != 0
			isEvictsInvalid := load.Evicts < 0 || load.Evicts > 50
			holdsWithoutKeep := hold && !load.Keep
			if isEvictsInvalid || load.Capacity < 0 || holdsWithoutKeep || !hasLimit {
				return configError(fmt.Errorf("got --evicts %d, --capacity %d and --duration %s: want --evicts from "+
					"0 to 50, a non-negative --capacity, a --duration or --operations limit, and --hold only with "+
					"--keep",
					load.Evicts, load.Capacity, b.duration))
			}
			load.IP, err = localIPFor(b.pull[0])
			if err != nil {
				return err
			}
			load.Pull = b.pull
			load.Reply = b.reply
			load.URLs = b.addrs
			load.Credentials = b.credentials
			load.Connections = b.connections
			load.Duration = b.duration
			if load.Name == "" {
				load.Name = randomNamePrefix()
			}
			if err := b.startMeasurement(); err != nil {
				return err
			}
			var printErr error
			// The load generator calls Taken after the measurement, while the workers' ports are still open.
			load.Taken = func(stats *loadgen.EventStats) {
				printErr = b.printEventResults(cmd, stats)
				if hold && printErr == nil {
					<-cmd.Context().Done()
				}
			}
			_, err = load.Run(cmd.Context())
			return errors.Join(withTLSAdvice(err), printErr)
		},
	}
	b.addControllerFlags(cmd)
	f := cmd.Flags()
	f.IntVar(&b.connections, "connections", 8,
		"number of ZeroMQ connections that the workers share, spread over the replicas")
	f.IntVar(&load.Workers, "workers", 100, "number of workers, one per instance")
	f.StringVar(&load.Name, "name", "",
		"prefix of the instance names, which are numbered from 0 (default: random)")
	f.IntVar(&load.Batch, "batch", 100, "events per message")
	f.IntVar(&load.Evicts, "evicts", 25, "percentage of events that are evictions, from 0 to 50")
	f.IntVar(&load.Capacity, "capacity", 0,
		"capacity of each worker, in chunks; a full worker evicts one chunk for each chunk that it stores; 0 for no "+
			"limit")
	f.IntVar(&load.Holders, "holders", 1, "number of workers that hold the same chunks")
	f.Float64Var(&load.Rate, "rate", 0, "events per second; 0 for as many as possible")
	f.Uint64Var(&load.Operations, "operations", 0,
		"number of cache events after which the benchmark stops; use --duration 0 to remove the time limit")
	f.BoolVar(&load.Keep, "keep", false, "leave the workers and their chunks registered after the benchmark")
	f.BoolVar(&hold, "hold", false, "with --keep, keep the workers' ports open until interrupted, because LMCache's "+
		"controller keeps reconnecting to closed ports")
	return cmd
}

// printEventResults prints the throughput, the durations and the CPU cost that bench events measured.
func (b *benchOptions) printEventResults(cmd *cobra.Command, stats *loadgen.EventStats) error {
	cpuMicros, err := b.cpuMicrosPerOperation(stats.Operations)
	if err != nil {
		return err
	}
	results := benchRow{
		{
			jsonKey: "per_second",
			heading: "OPERATIONS/S",
			format:  "%.0f",
			value:   float64(stats.Operations) / stats.Elapsed.Seconds(),
		},
		{jsonKey: "operations", heading: "OPERATIONS", format: "%d", value: stats.Operations},
		{jsonKey: "keys", heading: "KEYS", format: "%d", value: stats.Keys},
		{jsonKey: "seconds", heading: "SECONDS", format: "%.2f", value: stats.Elapsed.Seconds()},
		{jsonKey: "sending_seconds", heading: "SENDING S", format: "%.2f", value: stats.Sending.Seconds()},
		{
			jsonKey: "registering_seconds",
			heading: "REGISTERING S",
			format:  "%.2f",
			value:   stats.Registering.Seconds(),
		},
		{jsonKey: "controller_cpu_us", heading: "CPU US", format: "%.3f", value: nilIfZero(cpuMicros)},
	}
	return b.printResult(cmd, results)
}

// newBenchMPEvents returns the command bench mp-events, which measures how fast the coordinator ingests cache events.
func newBenchMPEvents() *cobra.Command {
	var b benchOptions
	var load loadgen.Stores
	cmd := &cobra.Command{
		Use:   "mp-events",
		Short: "measure cache event throughput for MP servers",
		Long: "Registers simulated MP servers and sends store events to POST /events in the order that LMCache uses: " +
			"L1 before L2, and one rank after another. The servers and their chunks stay registered afterwards.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			err := configError(
				b.loadConnectionFlags(),
				checkPositive("servers", load.Servers),
				checkPositive("entries", load.Entries),
				checkPositive("ranks", load.Ranks),
			)
			if err != nil {
				return err
			}
			hasLimit := b.duration > 0 || load.Placements != 0
			if load.Ranks > 255 || load.TokenIDs < 0 || !hasLimit {
				return configError(fmt.Errorf("got --ranks %d, --token-ids %d and --duration %s: want at most 255 "+
					"ranks, a non-negative --token-ids, and a --duration or --placements "+
					"limit", load.Ranks, load.TokenIDs, b.duration))
			}
			load.URLs = b.addrs
			load.Credentials = b.credentials
			load.Name = randomNamePrefix()
			load.Duration = b.duration
			if load.Beats > 0 {
				// Heartbeats must not wait for a thread in this process, because that would inflate their latency.
				previousProcs := runtime.GOMAXPROCS(load.Servers + 2)
				defer runtime.GOMAXPROCS(previousProcs)
			}
			if err := b.startMeasurement(); err != nil {
				return err
			}
			stats, err := load.Run(cmd.Context())
			if err != nil {
				return withTLSAdvice(err)
			}
			return b.printMPEventResults(cmd, stats)
		},
	}
	b.addCommonFlags(cmd, "http://127.0.0.1:9300")
	f := cmd.Flags()
	f.IntVar(&load.Servers, "servers", 4, "number of MP servers; each has one request in flight")
	f.IntVar(&load.Entries, "entries", 4000, "events per request, half for L1 and half for L2")
	f.IntVar(&load.Ranks, "ranks", 8, "ranks per engine; each rank has one event per chunk")
	f.IntVar(&load.TokenIDs, "token-ids", 0,
		"number of token IDs to send with each chunk. LMCache sends 256. With 256, the chunk hashes form a prefix "+
			"hash chain that can be verified against the token IDs")
	f.Float64Var(&load.Rate, "rate", 0,
		"requests per second per server; 0 sends each request after the previous response")
	f.Uint64Var(&load.Placements, "placements", 0,
		"number of cache events after which the benchmark stops; use --duration 0 to remove the time limit")
	f.Float64Var(&load.Beats, "heartbeats", 0,
		"number of heartbeats to send per second; the benchmark reports the heartbeat latency")
	return cmd
}

// printMPEventResults prints the throughput, the request and heartbeat latencies, and the CPU cost that bench mp-events
// measured.
func (b *benchOptions) printMPEventResults(cmd *cobra.Command, stats *loadgen.StoreStats) error {
	cpuMicros, err := b.cpuMicrosPerOperation(stats.Placements)
	if err != nil {
		return err
	}
	results := benchRow{
		{
			jsonKey: "per_second",
			heading: "ENTRIES/S",
			format:  "%.0f",
			value:   float64(stats.Placements) / stats.Elapsed.Seconds(),
		},
		{jsonKey: "placements", heading: "ENTRIES", format: "%d", value: stats.Placements},
		{jsonKey: "chunks", heading: "CHUNKS", format: "%d", value: stats.Chunks},
		{jsonKey: "seconds", heading: "SECONDS", format: "%.2f", value: stats.Elapsed.Seconds()},
		{jsonKey: "p50_ms", heading: "P50 MS", format: "%.1f", value: milliseconds(stats.Requests.Percentile(50))},
		{jsonKey: "max_ms", heading: "MAX MS", format: "%.1f", value: milliseconds(stats.Requests.Max())},
		{jsonKey: "queued", heading: "QUEUED", format: "%d", value: stats.Queued},
		{jsonKey: "controller_cpu_us", heading: "CPU US", format: "%.3f", value: nilIfZero(cpuMicros)},
		{
			jsonKey: "heartbeat_p50_ms",
			heading: "HEARTBEAT P50 MS",
			format:  "%.2f",
			value:   nilIfZero(milliseconds(stats.Beats.Percentile(50))),
		},
		{
			jsonKey: "heartbeat_p99_ms",
			heading: "P99 MS",
			format:  "%.2f",
			value:   nilIfZero(milliseconds(stats.Beats.Percentile(99))),
		},
		{
			jsonKey: "heartbeat_max_ms",
			heading: "MAX MS",
			format:  "%.2f",
			value:   nilIfZero(milliseconds(stats.Beats.Max())),
		},
	}
	return b.printResult(cmd, results)
}
