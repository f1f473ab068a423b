package cli

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/replay"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// This file has the command bench trace.

// newBenchTrace returns the command bench trace, which compares the cache hit rates of routing policies on a trace.
func newBenchTrace() *cobra.Command {
	var b benchOptions
	var benchmark replay.Benchmark
	var input traceFlags
	cmd := &cobra.Command{
		Use:   "trace FILE",
		Short: "replay a request trace and compare the cache hit rate of routing policies",
		Long: "Replays a request trace against simulated MP servers that report to kvctrl, with a router that asks " +
			"POST /query, and reports the token hit rate. For comparison, it runs the policies of kvctrld estimate " +
			"on a model of the same fleet: the same router with perfect knowledge, round robin, session affinity, " +
			"and the router's own history with one replica, with restarts and with three replicas.\n\n" +
			"Without --addr or --pid, the command starts a temporary replica of its own. It ignores KVCTRL_ADDR, " +
			"so that it never registers simulated servers with a production cluster by accident.\n\n" +
			"FILE is a request trace, or a lookup log with a chunk size of 256. If a trace's block size or time " +
			"unit is ambiguous, set --block-size or --time-unit.\n\n" +
			"With --restart-every, only POST /query is measured, during a rolling restart of the MP servers. --drain " +
			"and --warm drain each server before its restart and warm it afterwards. The trace runs in real time " +
			"during drains and warm-ups.",
		RunE: func(cmd *cobra.Command, args []string) error {
			if !cmd.Flags().Changed("addr") && len(b.pids) > 0 { // These are the processes of a running cluster.
				b.addrs = []string{"http://127.0.0.1:9300"}
			}
			ownReplica := len(b.addrs) == 0 && !cmd.Flags().Changed("addr")
			var addrErr error
			if !ownReplica {
				addrErr = b.loadConnectionFlags()
			}
			if err := configError(addrErr, benchmark.Validate()); err != nil {
				return err
			}
			progress := percentLine{stderr: cmd.ErrOrStderr()}
			defer progress.clear()
			recorded, err := input.read(cmd.Context(), args, progress.stage("reading"))
			if err != nil {
				return err
			}
			if err := replay.CheckTrace(recorded); err != nil {
				return usageErrorf("%w", err)
			}
			progress.clear()
			replayAt := func(addrs []string) error {
				for _, note := range recorded.Notes {
					warnf(cmd, "%s", note)
				}
				if !b.jsonOutput {
					fmt.Fprintln(cmd.ErrOrStderr(), describeTrace(recorded, benchmark.ReplaySpeed))
				}
				benchmark.Addrs = addrs
				benchmark.Name = randomNamePrefix()
				benchmark.APIKey = b.credentials.Token
				benchmark.TLS = b.credentials.TLS
				return b.replayTrace(cmd, &benchmark, recorded, &progress)
			}
			if ownReplica {
				return withTemporaryReplica(cmd.Context(), replayAt)
			}
			addrs, err := b.coordinatorURLs(cmd)
			if err != nil {
				return err
			}
			return replayAt(addrs)
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&b.addrs, "addr", nil,
		"comma-separated REST URLs of all replicas (default: a temporary replica, or http://127.0.0.1:9300 with --pid)")
	b.addCredentialFlags(f)
	f.IntSliceVar(&b.pids, "pid", nil,
		"comma-separated process IDs of local replicas; the output includes the CPU time that these processes use "+
			"per request")
	f.BoolVar(&b.jsonOutput, "json", false, "print the results as JSON")
	input.addFlags(f)
	f.IntVar(&benchmark.Servers, "servers", 8, "number of MP servers, with one engine each")
	f.IntVar(&benchmark.Capacity, "capacity", 4000,
		"L1 capacity of each server, in chunks of 256 tokens; L2 holds four times as many")
	f.Float64Var(&benchmark.PrefillSpeed, "compute", 20_000, "prefill speed of each engine, in tokens per second")
	f.Float64Var(&benchmark.ReplaySpeed, "speed", 20, "replay speed, as a multiple of real time")
	f.IntVar(&benchmark.Routers, "routers", 1,
		"number of router replicas; they share their load estimates, so this affects only the baselines")
	f.IntVar(&benchmark.RouterRestarts, "restarts", 0,
		"number of router restarts during the trace; each restart clears the router's history and load estimates")
	f.DurationVar(&benchmark.Rollout.Interval, "restart-every", 0,
		"interval between MP server restarts, in trace time; the servers restart one at a time, as in a rollout")
	f.BoolVar(&benchmark.Rollout.Drain, "drain", false, "with --restart-every, drain each server before its restart")
	f.BoolVar(&benchmark.MemoryOnly, "memory-only", false,
		"give the MP servers no L2, so that a restart loses their whole cache")
	f.BoolVar(&benchmark.Rollout.Warm, "warm", false, "with --restart-every, warm each server after its restart")
	return cmd
}

// describeTrace returns a line for the user with the size, block size and time unit of a trace, and the minimum
// duration of a replay at the given speed.
func describeTrace(t *trace.Trace, speed float64) string {
	format := "time unit " + strings.TrimPrefix(t.TimeUnit.String(), "1")
	if t.BlockSize > 0 {
		format = fmt.Sprintf("block size %d, %s", t.BlockSize, format)
	}
	return fmt.Sprintf("replaying %s over %s of trace time (%s); this takes at least %s",
		plural.Count(len(t.Requests), "request"), t.Duration().Round(time.Millisecond), format,
		time.Duration(float64(t.Duration())/speed).Round(time.Millisecond))
}

// replayTrace replays a trace through kvctrl and runs the baselines, and prints one row of results for each. A rolling
// restart has no baselines.
func (b *benchOptions) replayTrace(
	cmd *cobra.Command, benchmark *replay.Benchmark, t *trace.Trace, progress *percentLine,
) (err error) {
	rollout := &benchmark.Rollout
	var baselines []replay.Baseline
	if rollout.Interval == 0 {
		if baselines, err = benchmark.RunBaselines(cmd.Context(), t); err != nil {
			return err
		}
	}
	if err := b.startMeasurement(); err != nil {
		return err
	}
	live, slowestQuery, err := benchmark.RunQuery(cmd.Context(), t, progress.stage("replaying"))
	progress.clear()
	if err != nil {
		return err
	}
	cpuMicros, err := b.cpuMicrosPerOperation(uint64(len(t.Requests)))
	if err != nil {
		cpuMicros = 0 // A replica was killed during the replay.
	}
	var perfect *routing.Result
	if len(baselines) > 0 {
		perfect = baselines[0].Result
	}
	liveRow := append(
		traceRow(replay.Baseline{
			Result: live.Result, Policy: routing.KVCtrl, Routers: benchmark.Routers,
			RouterRestarts: benchmark.RouterRestarts,
		}, "POST /query", live.FailedQueries, perfect),
		benchColumn{jsonKey: "slowest_answer_ms", value: milliseconds(slowestQuery)},
		// The CPU time includes the ingestion of the servers' cache events.
		benchColumn{jsonKey: "controller_cpu_us", value: nilIfZero(cpuMicros)})
	if rollout.Interval > 0 {
		liveRow = append(liveRow,
			benchColumn{jsonKey: "restarted", heading: "RESTARTED", format: "%d", value: rollout.Restarted},
			benchColumn{jsonKey: "copied_bytes", heading: "COPIED", format: "%d", value: rollout.CopiedBytes},
			benchColumn{
				jsonKey: "longest_copying_s", heading: "LONGEST S", format: "%.0f", value: rollout.LongestJob.Seconds(),
			},
			benchColumn{jsonKey: "failed_jobs", heading: "FAILED JOBS", format: "%d", value: rollout.FailedJobs})
	}
	rows := []benchRow{liveRow}
	for _, baseline := range baselines {
		way := string(baseline.Policy)
		switch baseline.Policy { // These two keep the names under which they were released.
		case routing.KVCtrl:
			baseline.Policy = "perfect_knowledge"
			way = "perfect knowledge"
		case routing.RoundRobin:
			way = "in turn"
		}
		rows = append(rows, traceRow(baseline, way, 0, perfect))
	}
	return b.printResults(cmd, rows)
}

// traceRow returns the columns that all runs have. perfect is the result with perfect knowledge, or nil.
func traceRow(run replay.Baseline, way string, failedQueries int, perfect *routing.Result) benchRow {
	var ofPerfect any
	if perfect != nil {
		ofPerfect = percentOf(int(run.HitTokens), int(perfect.HitTokens))
	}
	busiest := percentOf(int(slices.Max(run.Routed)), int(run.PromptTokens))
	return benchRow{
		{jsonKey: "policy", heading: "POLICY", format: "%s", value: run.Policy},
		{jsonKey: "way", value: way},
		{jsonKey: "routers", heading: "ROUTERS", format: "%d", value: run.Routers},
		{jsonKey: "router_restarts", heading: "ROUTER RESTARTS", format: "%d", value: run.RouterRestarts},
		{jsonKey: "had_percent", heading: "HIT RATE", format: "%.1f%%", value: 100 * run.HitRate()},
		{jsonKey: "perfect_percent", value: ofPerfect},
		{jsonKey: "busiest_percent", value: busiest},
		{jsonKey: "load_imbalance", heading: "IMBALANCE", format: "%.2f", value: run.Imbalance()},
		{jsonKey: "wait_p50_s", heading: "WAIT P50", format: "%.2fs", value: run.Wait(50).Seconds()},
		{jsonKey: "wait_p90_s", heading: "WAIT P90", format: "%.2fs", value: run.Wait(90).Seconds()},
		{jsonKey: "blind", heading: "FAILED QUERIES", format: "%d", value: failedQueries},
	}
}
