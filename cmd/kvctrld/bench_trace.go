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

// timeUnits are the values of --time-unit. The unit 0 lets the reader detect the unit.
var timeUnits = map[string]time.Duration{
	"auto": 0, "s": time.Second, "ms": time.Millisecond, "us": time.Microsecond, "ns": time.Nanosecond,
}

// traceFlags say how to read a trace file.
type traceFlags struct {
	blockSize   int
	timeUnit    string
	maxRequests int // 0 for all
}

func newBenchTrace() *cobra.Command {
	var b benched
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
			if err := configError(b.rest(), benchmark.Validate()); err != nil {
				return err
			}
			trace, err := input.read(args[0])
			if err != nil {
				return configError(err)
			}
			if !b.json {
				fmt.Fprintln(cmd.ErrOrStderr(), describeTrace(trace, benchmark.ReplaySpeed))
			}
			benchmark.Addrs = b.addrs
			benchmark.Name = unusedName()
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
	f.BoolVar(&b.json, "json", false, "print the results as JSON")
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

// describeTrace says how a trace was interpreted, and how long its replay takes.
func describeTrace(trace *replay.Trace, speed float64) string {
	duration := trace.Requests[len(trace.Requests)-1].Arrival
	return fmt.Sprintf("replaying %s over %s of trace time (block size %d, time unit %s); this takes at least %s",
		count(len(trace.Requests), "request"), duration.Round(time.Millisecond), trace.BlockSize,
		strings.TrimPrefix(trace.TimeUnit.String(), "1"),
		time.Duration(float64(duration)/speed).Round(time.Millisecond))
}

// replayTrace replays the requests with each policy, and prints one row of results per policy.
func (b *benched) replayTrace(cmd *cobra.Command, benchmark *replay.Benchmark, requests []replay.Request) (err error) {
	rollout := &benchmark.Rollout
	var baselines []*replay.Result
	if rollout.Interval == 0 {
		if baselines, err = benchmark.RunBaselines(cmd.Context(), requests); err != nil {
			return err
		}
	}
	if err := b.begin(); err != nil {
		return err
	}
	queried, slowestQuery, err := benchmark.RunQuery(cmd.Context(), requests)
	if err != nil {
		return err
	}
	cpu, err := b.cpu(uint64(len(requests)))
	if err != nil {
		cpu = 0 // A replica was killed during the replay.
	}
	var rows []figures
	for _, r := range append([]*replay.Result{queried}, baselines...) {
		percentile := func(p int) float64 { return r.Latencies[len(r.Latencies)*p/100].Seconds() }
		var ofOracle any
		if len(baselines) > 0 {
			ofOracle = share(r.HitTokens, baselines[0].HitTokens)
		}
		columns := figures{
			{"way", "POLICY", "%s", r.Policy},
			{"had_percent", "HIT RATE %", "%.1f", share(r.HitTokens, r.PromptTokens)},
			{"perfect_percent", "OF PERFECT %", "%.1f", ofOracle},
			{"blind", "FAILED QUERIES", "%d", r.FailedQueries},
			{"busiest_percent", "BUSIEST %", "%.0f", share(r.BusiestTokens, r.PromptTokens)},
			{"wait_p50_s", "WAIT P50 S", "%.2f", percentile(50)},
			{"wait_p90_s", "P90 S", "%.2f", percentile(90)},
		}
		if r == queried { // The CPU time includes the ingestion of the servers' cache events.
			columns = append(columns,
				figure{"slowest_answer_ms", "", "", millis(slowestQuery)},
				figure{"controller_cpu_us", "", "", known(cpu)})
		}
		if rollout.Interval > 0 {
			columns = append(columns,
				figure{"restarted", "RESTARTED", "%d", rollout.Restarted},
				figure{"copied_bytes", "COPIED", "%d", rollout.CopiedBytes},
				figure{"longest_copying_s", "LONGEST S", "%.0f", rollout.LongestJob.Seconds()},
				figure{"failed_jobs", "FAILED JOBS", "%d", rollout.FailedJobs})
		}
		rows = append(rows, columns)
	}
	return b.print(cmd, rows, rows...)
}

// share returns part as a percentage of total.
func share(part, total int) float64 { return 100 * float64(part) / float64(max(total, 1)) }
