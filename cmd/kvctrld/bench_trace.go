package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/sim/replay"
)

// This file has the command bench trace.

// timeUnits are the values of --time-unit. The unit 0 lets the reader detect the unit.
var timeUnits = map[string]time.Duration{
	"auto": 0, "s": time.Second, "ms": time.Millisecond, "us": time.Microsecond, "ns": time.Nanosecond,
}

// traceFlags are the flags of bench trace that control how the trace file is read.
type traceFlags struct {
	blockSize   int    // --block-size: tokens per hash ID; 0 derives the size from the trace
	timeUnit    string // --time-unit: a key of timeUnits
	maxRequests int    // --requests; 0 for all
}

// newBenchTrace returns the command bench trace, which compares the cache hit rates of routing policies on a trace.
func newBenchTrace() *cobra.Command {
	var b benchOptions
	var benchmark replay.Benchmark
	var input traceFlags
	cmd := &cobra.Command{
		Use:   "trace FILE",
		Short: "replay a request trace and compare the cache hit rate of routing policies",
		Long: "Replays a request trace in Mooncake's format against simulated MP servers with limited memory, and " +
			"reports the token hit rate of four routing policies. Two policies send each request to the server that " +
			"would finish it first: one uses POST /query, and the other has perfect knowledge of all caches. The two " +
			"baselines are round robin (\"in turn\") and a hash of the first block.\n\n" +
			"FILE has one JSON object per request, with timestamp, input_length and hash_ids, and may be compressed " +
			"with gzip. The requests are sorted by time, and the replay starts with the first one. The block size " +
			"is derived from the lengths. Timestamps are milliseconds, unless they are dates, Unix times in another " +
			"unit, or the seconds of a Qwen-Bailian trace. If the block size or the time unit is ambiguous, the " +
			"trace is rejected: set --block-size or --time-unit.\n\n" +
			"With --restart-every, only POST /query is measured, during a rolling restart of the MP servers. --drain " +
			"and --warm drain each server before its restart and warm it afterwards. The trace runs in real time " +
			"during drains and warm-ups.",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := configError(b.normalizeAddrs(), benchmark.Validate()); err != nil {
				return err
			}
			trace, err := input.read(args[0])
			if err != nil {
				return configError(err)
			}
			if !b.jsonOutput {
				fmt.Fprintln(cmd.ErrOrStderr(), describeTrace(trace, benchmark.ReplaySpeed))
			}
			benchmark.Addrs = b.addrs
			benchmark.Name = randomNamePrefix()
			benchmark.APIKey, _ = ownToken("")
			return b.replayTrace(cmd, &benchmark, trace.Requests)
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&b.addrs, "addr", []string{"http://127.0.0.1:9300"},
		"comma-separated REST URLs of all replicas")
	f.IntSliceVar(&b.pids, "pid", nil,
		"comma-separated process IDs of local replicas; the output includes the CPU time that these processes use "+
			"per request")
	f.BoolVar(&b.jsonOutput, "json", false, "print the results as JSON")
	f.IntVar(&input.blockSize, "block-size", 0,
		"number of tokens that each hash ID of the trace stands for; 0 to derive it from the trace")
	f.StringVar(&input.timeUnit, "time-unit", "auto", "unit of the trace's timestamps: auto, s, ms, us or ns")
	f.IntVar(&input.maxRequests, "requests", 0, "number of requests to replay from the start of the trace; 0 for all")
	f.IntVar(&benchmark.Servers, "servers", 8, "number of MP servers, with one engine each")
	f.IntVar(&benchmark.Capacity, "capacity", 4000,
		"L1 capacity of each server, in chunks of 256 tokens; L2 holds four times as many")
	f.Float64Var(&benchmark.PrefillSpeed, "compute", 20_000, "prefill speed of each engine, in tokens per second")
	f.Float64Var(&benchmark.ReplaySpeed, "speed", 20, "replay speed, as a multiple of real time")
	f.IntVar(&benchmark.RouterRestarts, "restarts", 0,
		"number of router restarts during the trace; each restart clears the router's routing history")
	f.DurationVar(&benchmark.Rollout.Interval, "restart-every", 0,
		"interval between MP server restarts, in trace time; the servers restart one at a time, as in a rollout")
	f.BoolVar(&benchmark.Rollout.Drain, "drain", false, "with --restart-every, drain each server before its restart")
	f.BoolVar(&benchmark.MemoryOnly, "memory-only", false,
		"give the MP servers no L2, so that a restart loses their whole cache")
	f.BoolVar(&benchmark.Rollout.Warm, "warm", false, "with --restart-every, warm each server after its restart")
	return cmd
}

// read reads a trace file, and keeps its first maxRequests requests.
func (f traceFlags) read(path string) (*replay.Trace, error) {
	unit, known := timeUnits[strings.ToLower(f.timeUnit)]
	if !known {
		return nil, fmt.Errorf("--time-unit is %q, want auto, s, ms, us or ns", f.timeUnit)
	}
	if f.maxRequests < 0 {
		return nil, errors.New("--requests must not be negative")
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	trace, err := replay.Read(file, replay.Format{BlockSize: f.blockSize, TimeUnit: unit})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	total := len(trace.Requests)
	trace.Requests = trace.Requests[:min(cmp.Or(f.maxRequests, total), total)]
	return trace, nil
}

// describeTrace returns a line for the user with the size, block size and time unit of a trace, and the minimum
// duration of a replay at the given speed.
func describeTrace(trace *replay.Trace, speed float64) string {
	duration := trace.Requests[len(trace.Requests)-1].Arrival
	return fmt.Sprintf("replaying %s over %s of trace time (block size %d, time unit %s); this takes at least %s",
		formatCount(len(trace.Requests), "request"), duration.Round(time.Millisecond), trace.BlockSize,
		strings.TrimPrefix(trace.TimeUnit.String(), "1"),
		time.Duration(float64(duration)/speed).Round(time.Millisecond))
}

// replayTrace replays the requests with each routing policy, and prints one row of results per policy. With a rolling
// restart, only the policy that uses POST /query runs.
func (b *benchOptions) replayTrace(cmd *cobra.Command, benchmark *replay.Benchmark, requests []replay.Request) error {
	rollout := &benchmark.Rollout
	var baselines []*replay.Result
	if rollout.Interval == 0 {
		var err error
		baselines, err = benchmark.RunBaselines(cmd.Context(), requests)
		if err != nil {
			return err
		}
	}
	if err := b.startMeasurement(); err != nil {
		return err
	}
	queryResult, slowestQuery, err := benchmark.RunQuery(cmd.Context(), requests)
	if err != nil {
		return err
	}
	cpuMicros, err := b.cpuMicrosPerOperation(uint64(len(requests)))
	if err != nil {
		cpuMicros = 0 // A replica was killed during the replay.
	}
	var rows []benchRow
	for _, result := range append([]*replay.Result{queryResult}, baselines...) {
		percentile := func(p int) float64 { return result.Latencies[len(result.Latencies)*p/100].Seconds() }
		var ofOracle any
		if len(baselines) > 0 {
			ofOracle = percentOf(result.HitTokens, baselines[0].HitTokens)
		}
		columns := benchRow{
			{jsonKey: "way", heading: "POLICY", format: "%s", value: result.Policy},
			{
				jsonKey: "had_percent",
				heading: "HIT RATE %",
				format:  "%.1f",
				value:   percentOf(result.HitTokens, result.PromptTokens),
			},
			{jsonKey: "perfect_percent", heading: "OF PERFECT %", format: "%.1f", value: ofOracle},
			{jsonKey: "blind", heading: "FAILED QUERIES", format: "%d", value: result.FailedQueries},
			{
				jsonKey: "busiest_percent",
				heading: "BUSIEST %",
				format:  "%.0f",
				value:   percentOf(result.BusiestTokens, result.PromptTokens),
			},
			{jsonKey: "wait_p50_s", heading: "WAIT P50 S", format: "%.2f", value: percentile(50)},
			{jsonKey: "wait_p90_s", heading: "P90 S", format: "%.2f", value: percentile(90)},
		}
		if result == queryResult { // The CPU time includes the ingestion of the servers' cache events.
			columns = append(columns,
				benchColumn{jsonKey: "slowest_answer_ms", value: milliseconds(slowestQuery)},
				benchColumn{jsonKey: "controller_cpu_us", value: nilIfZero(cpuMicros)})
		}
		if rollout.Interval > 0 {
			columns = append(columns,
				benchColumn{jsonKey: "restarted", heading: "RESTARTED", format: "%d", value: rollout.Restarted},
				benchColumn{jsonKey: "copied_bytes", heading: "COPIED", format: "%d", value: rollout.CopiedBytes},
				benchColumn{
					jsonKey: "longest_copying_s",
					heading: "LONGEST S",
					format:  "%.0f",
					value:   rollout.LongestJob.Seconds(),
				},
				benchColumn{jsonKey: "failed_jobs", heading: "FAILED JOBS", format: "%d", value: rollout.FailedJobs})
		}
		rows = append(rows, columns)
	}
	return b.printResults(cmd, rows)
}
