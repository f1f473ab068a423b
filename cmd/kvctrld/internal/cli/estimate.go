package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/estimate"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
	"github.com/kvctrl/kvctrl/internal/sim/routing"
	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// newEstimate returns the command estimate, which predicts from recorded traffic what kvctrl would gain.
func newEstimate() *cobra.Command {
	var input traceFlags
	var options estimate.Options
	var capacityTokens, l2Tokens int
	var svgPath string
	var jsonOutput bool
	cmd := &cobra.Command{
		Use:   "estimate PATH...",
		Short: "estimate from recorded traffic whether kvctrl would improve your routing",
		Long: "Replays recorded traffic against a model of your fleet, and reports the cache hit rate and the " +
			"waits of each routing policy, with and without kvctrl. It needs no cluster.\n\n" +
			"Each directory is the lookup log of one MP server, which the server writes when it is started with " +
			"--lookup-hash-log-dir. The server may still be running. A file can also be a request trace in the " +
			"format of Mooncake, Qwen-Bailian, AIPerf or kv-cache-tester. Files may be compressed with gzip, zstd or " +
			"bzip2.\n\n" +
			"The policies are observed (the server that logged the request), round_robin, session_affinity, " +
			"router_history (a cache-aware router that knows only its own earlier decisions), kvctrl (the same " +
			"router with knowledge of all caches), vllm_router_history and kvctrl_vllm_router (the same two as " +
			"vllm-router implements them) and unlimited (the upper bound). docs/mp/evaluating.md explains the results.",
		Args: func(cmd *cobra.Command, args []string) error { return checkArguments(cmd, args[:min(len(args), 1)]) },
		RunE: func(cmd *cobra.Command, paths []string) error {
			options.CapacityTokens = int64(capacityTokens)
			options.L2Tokens = int64(l2Tokens)
			options.RanksAssumed = !cmd.Flag("ranks").Changed
			err := configError(options.Validate(), checkPositive("chunk-size", input.chunkSize),
				rejectZero(cmd, "servers", "capacity", "capacity-tokens", "chunk-bytes"), checkChartPath(svgPath))
			if err != nil {
				return err
			}
			report, err := runEstimate(cmd, paths, input, options)
			if err != nil {
				return err
			}
			if jsonOutput {
				err = printJSON(cmd.OutOrStdout(), report)
			} else {
				err = printEstimate(cmd, report)
			}
			if err == nil && svgPath != "" {
				err = os.WriteFile(svgPath, report.Chart(), 0o666)
			}
			return err
		},
	}
	f := cmd.Flags()
	f.IntVar(&options.Servers, "servers", 0,
		"number of MP servers (default: as many as wrote logs at the same time, or 8 for a trace)")
	f.IntVar(&options.Routers, "routers", 1, "number of router replicas, which receive requests at random")
	f.DurationVar(&options.RouterRestartInterval, "router-restart-every", 0,
		"interval at which the router replicas restart and lose their history and load estimates (default: never)")
	f.BoolVar(&options.P2P, "p2p", false, "the MP servers load missing chunks from each other")
	f.Int64Var(&options.CapacityBytes, "capacity", 0, "configured L1 of one server, such as 60GiB")
	f.IntVar(&capacityTokens, "capacity-tokens", 0, fmt.Sprintf(
		"configured L1 of one server, in tokens (default %d, without --capacity)", estimate.DefaultCapacityTokens))
	f.Int64Var(&options.L2Bytes, "l2-capacity", 0, "size of one server's L2, such as 2TiB (default: no L2)")
	f.IntVar(&l2Tokens, "l2-capacity-tokens", 0, "size of one server's L2, in tokens (default: no L2)")
	f.BoolVar(&options.SharedL2, "l2-shared", false,
		"all servers share one L2, such as a bucket, whose size is --l2-capacity or else unlimited")
	f.BoolVar(&options.Rollout, "rollout", false,
		"replace each server once during the traffic; it gets a new address and an empty L1, and keeps its L2")
	f.DurationVar(&options.WarmUp, "warm-up", 0,
		"beginning of the traffic that only fills the caches, and is left out of the results")
	f.IntVar(&options.Ranks, "ranks", 1,
		"number of ranks that each store a part of a chunk, usually the tensor-parallel size; a log does not tell")
	f.Int64Var(&options.ChunkBytes, "chunk-bytes", 0,
		"size of a chunk on all ranks together, for --capacity; needed for hybrid models (default: from the log)")
	f.IntVar(&input.chunkSize, "chunk-size", trace.DefaultChunkSize, "tokens per chunk, for a trace")
	f.Float64Var(&options.Watermark, "eviction-trigger-watermark", routing.DefaultWatermark,
		"usage at which a server starts to evict, as in LMCache")
	f.Float64Var(&options.EvictionRatio, "eviction-ratio", routing.DefaultEvictionRatio,
		"share of its contents that a server evicts at once, as in LMCache; 0 for only the excess")
	f.Float64Var(&options.PrefillSpeed, "compute", 0, fmt.Sprintf("prefill speed of each engine, in tokens per "+
		"second (default: twice what the traffic needs, and at least %d)", estimate.MinPrefillSpeed))
	f.Float64Var(&options.L2Speed, "l2-speed", 0, fmt.Sprintf("speed at which a server reads from L2, in tokens per "+
		"second (default: %d times --compute)", routing.DefaultL2Speedup))
	f.Float64Var(&options.P2PSpeed, "p2p-speed", 0, fmt.Sprintf("speed at which a server loads from its peers, in "+
		"tokens per second (default: %d times --compute)", routing.DefaultP2PSpeedup))
	input.addFlags(f)
	f.StringVar(&svgPath, "svg", "", "write a chart of the hit rate against the cache size to this file")
	f.BoolVar(&jsonOutput, "json", false, "print the results as JSON")
	return cmd
}

// rejectZero returns an error for each of the flags that the user has set to 0, which internally means "not set".
func rejectZero(cmd *cobra.Command, names ...string) error {
	var errs []error
	for _, name := range names {
		if flag := cmd.Flag(name); flag.Changed && flag.Value.String() == "0" {
			errs = append(errs, checkPositive(name, 0))
		}
	}
	return errors.Join(errs...)
}

// checkChartPath protects an input file that --svg has taken for its value, because the user left that out.
func checkChartPath(path string) error {
	info, err := os.Stat(path)
	if err == nil && (info.IsDir() || strings.Contains(info.Name(), ".json")) {
		return fmt.Errorf("--svg is %q, want the name of the chart to write, such as estimate.svg", path)
	}
	return nil
}

func runEstimate(
	cmd *cobra.Command, paths []string, input traceFlags, options estimate.Options,
) (*estimate.Report, error) {
	progress := percentLine{stderr: cmd.ErrOrStderr()}
	defer progress.clear()
	recorded, err := input.read(cmd.Context(), paths, progress.stage("reading"))
	if err != nil {
		return nil, err
	}
	planned, err := estimate.New(recorded, options)
	if err != nil {
		return nil, configError(err)
	}
	report, err := planned.Run(cmd.Context(), progress.stage("simulating"))
	if cmd.Context().Err() != nil {
		return nil, errInterrupted
	}
	return report, err
}

func printEstimate(cmd *cobra.Command, r *estimate.Report) error {
	hitRateRow := func(w io.Writer, label any, hitRates estimate.ByPolicy) {
		cells := []any{label}
		for _, policy := range r.Policies {
			switch {
			case policy == routing.Unlimited:
			case hitRates == nil:
				cells = append(cells, strings.ToUpper(string(policy)))
			default:
				cells = append(cells, estimate.Percent(hitRates[policy]))
			}
		}
		row(w, cells...)
	}
	return printTable(cmd, func(w io.Writer) {
		rowf(w, "Traffic: %s in %s, with %s prompt tokens, %s and %s", plural.Count(r.Requests, "request"),
			estimate.Seconds(r.DurationSeconds), estimate.Count(r.Tokens),
			plural.Count(r.Conversations, "conversation"), plural.Count(r.Models, "model"))
		rowf(w, "Fleet:   %s with %s each, %s", plural.Count(r.Servers, "server"),
			r.Capacity.Describe(r.SharedL2), r.Setup)
		for _, note := range r.Notes {
			row(w, "Note:    "+note)
		}
		row(w)
		row(w, "POLICY", "ESTIMATED HIT RATE", "LOAD IMBALANCE", "PREFILL WAIT P90")
		policies := slices.Clone(r.Policies)
		if r.FitsVLLMRouter() {
			policies = slices.Insert(policies, len(policies)-1, routing.CacheAware, routing.KVAware)
		}
		for _, policy := range policies {
			imbalance := "-"
			wait := "-"
			if policy != routing.Unlimited {
				imbalance = fmt.Sprintf("%.2f", r.LoadImbalance[policy])
				wait = estimate.Seconds(r.WaitP90[policy])
			}
			row(w, policy, estimate.Percent(r.HitRates[policy]), imbalance, wait)
		}
		row(w)
		hitRateRow(w, "INSTEAD WITH", nil)
		for _, variation := range r.Variations {
			hitRateRow(w, variation.Difference(r.Setup), variation.HitRates)
		}
		row(w)
		hitRateRow(w, "CACHE PER SERVER", nil)
		for _, point := range r.Curve {
			hitRateRow(w, point.Capacity.Describe(r.SharedL2), point.HitRates)
		}
		row(w)
		for line := range strings.SplitSeq(wrapWords(strings.Fields(r.Verdict.Text), helpWidth, "\n"), "\n") {
			row(w, line)
		}
	})
}
