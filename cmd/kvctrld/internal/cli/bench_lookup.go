package cli

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// This file has the lookup benchmarks: bench lookup for the controller, and bench mp-lookup for the coordinator.

// promptVisibilityTimeout is how long a benchmark waits until lookups return the expected result for its prompts.
const promptVisibilityTimeout = 30 * time.Second

// addLookupFlags adds --connections, --tokens, --prompts and --rate. defaultLengths is the default of --tokens.
func (b *benchOptions) addLookupFlags(cmd *cobra.Command, defaultLengths ...int) {
	f := cmd.Flags()
	f.IntVar(&b.connections, "connections", 4, "number of keep-alive connections, spread over the replicas")
	f.IntSliceVar(&b.promptLengths, "tokens", defaultLengths,
		"comma-separated prompt lengths in tokens; each is measured for the full --duration")
	f.IntVar(&b.promptsPerLength, "prompts", 16, "number of different prompts of each length")
	f.Float64Var(&b.lookupsPerSecond, "rate", 0,
		"target lookups per second (open loop); 0 sends each lookup after the previous response (closed loop)")
}

// preparePrompts readies one measurement of a lookup benchmark. It returns the prompts of the length
// benchOptions.promptLengths[lengthIndex], after load has recorded the expected response for each of them.
type preparePrompts func(load *loadgen.Lookups, lengthIndex int) ([]*loadgen.Prompt, error)

// measureLookups measures lookup throughput and latency for each prompt length, and prints one row per length.
// expectHit only labels the rows: it says whether the prompts are stored.
func (b *benchOptions) measureLookups(cmd *cobra.Command, expectHit bool, prepare preparePrompts) error {
	// One thread can handle all responses. Further threads would spin, and take CPU time from a local server.
	previousProcs := runtime.GOMAXPROCS(1)
	defer runtime.GOMAXPROCS(previousProcs)

	load := loadgen.Lookups{
		Credentials: b.credentials,
		URLs:        b.addrs,
		Connections: b.connections,
		Rate:        b.lookupsPerSecond,
		Duration:    b.duration,
	}
	var results []benchRow
	for i, promptLength := range b.promptLengths {
		prompts, err := prepare(&load, i)
		if err != nil {
			return withTLSAdvice(err)
		}
		if err := b.startMeasurement(); err != nil {
			return err
		}
		stats, err := load.Run(cmd.Context(), prompts)
		if err != nil {
			return err
		}
		latency := &stats.Latencies
		responses := latency.Count() - stats.Unanswered
		cpuMicros, err := b.cpuMicrosPerOperation(responses)
		if err != nil {
			return err
		}
		perSecond := float64(responses) / stats.Elapsed.Seconds()
		results = append(results, benchRow{
			{jsonKey: "tokens", heading: "TOKENS", format: "%d", value: promptLength},
			{jsonKey: "hit", value: expectHit},
			{heading: "FOUND", format: "%s", value: formatYesNo(expectHit)},
			{jsonKey: "per_second", heading: "LOOKUPS/S", format: "%.0f", value: perSecond},
			{jsonKey: "p50_ms", heading: "P50 MS", format: "%.3f", value: milliseconds(latency.Percentile(50))},
			{jsonKey: "p90_ms", heading: "P90 MS", format: "%.3f", value: milliseconds(latency.Percentile(90))},
			{jsonKey: "p99_ms", heading: "P99 MS", format: "%.3f", value: milliseconds(latency.Percentile(99))},
			{jsonKey: "max_ms", heading: "MAX MS", format: "%.3f", value: milliseconds(latency.Max())},
			{jsonKey: "lookups", value: latency.Count()},
			{jsonKey: "unanswered", heading: "NO RESPONSE", format: "%d", value: stats.Unanswered},
			{jsonKey: "controller_cpu_us", heading: "CPU US", format: "%.1f", value: nilIfZero(cpuMicros)},
		})
	}
	return b.printResults(cmd, results)
}

// newBenchLookup returns the command bench lookup, which measures lookups on the controller.
func newBenchLookup() *cobra.Command {
	var b benchOptions
	var miss bool
	cmd := &cobra.Command{
		Use:   "lookup",
		Short: "measure lookup throughput and latency for in-process engines",
		Long: "Stores prompts through a simulated engine, looks them up over several connections, and verifies every " +
			"response. Without --rate, each connection sends its next lookup after the previous response. With " +
			"--rate, latency is measured from each lookup's scheduled time, so it includes queueing. LMCache's own " +
			"controller needs PYTHONHASHSEED=0.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			err := configError(
				b.validateControllerFlags(),
				checkPositive("prompts", b.promptsPerLength),
				checkPositive("tokens", slices.Min(b.promptLengths)),
			)
			if err != nil {
				return err
			}
			seed := uint64(time.Now().UnixNano())
			promptsByLength := make([][]*loadgen.Prompt, len(b.promptLengths))
			for i, tokens := range b.promptLengths {
				promptsByLength[i] = loadgen.NewPrompts(seed, b.promptsPerLength, tokens)
			}
			instance := ""
			if !miss {
				worker, err := b.storeOnWorker(cmd.Context(), promptsByLength)
				if err != nil {
					return err
				}
				defer worker.Stop()
				defer worker.Deregister()
				instance = worker.Instance()
			}
			return b.measureLookups(cmd, !miss, func(load *loadgen.Lookups, i int) ([]*loadgen.Prompt, error) {
				prompts := promptsByLength[i]
				return prompts, load.Learn(cmd.Context(), prompts, instance, promptVisibilityTimeout)
			})
		},
	}
	b.addControllerFlags(cmd)
	b.addLookupFlags(cmd, 2048, 8192, 32768)
	cmd.Flags().BoolVar(&miss, "miss", false, "look up prompts that are not stored")
	return cmd
}

// storeOnWorker starts a simulated worker that registers with the first replica and stores all prompts. The worker
// hashes prompts as LMCache does without vLLM. The caller must deregister and stop it.
func (b *benchOptions) storeOnWorker(ctx context.Context, prompts [][]*loadgen.Prompt) (*simworker.Worker, error) {
	ip, err := localIPFor(b.pull[0])
	if err != nil {
		return nil, err
	}
	worker, err := simworker.New(simworker.Options{
		Instance: randomNamePrefix() + "0",
		Pull:     b.pull[0],
		Reply:    b.reply[0],
		IP:       ip,
	})
	if err == nil {
		err = worker.Start(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("cannot register with a controller at %s: %w", b.reply[0], err)
	}
	for _, sameLength := range prompts {
		for _, p := range sameLength {
			worker.Store(p.Tokens)
		}
	}
	return worker, nil
}

// newBenchMPLookup returns the command bench mp-lookup, which measures lookups on the coordinator.
func newBenchMPLookup() *cobra.Command {
	var b benchOptions
	var ranks int
	var useMatch, useQuery, useMsgpack bool
	var publishAddr string
	cmd := &cobra.Command{
		Use:   "mp-lookup",
		Short: "measure lookup throughput and latency for MP servers",
		Long: "Stores prompts in L1 and L2 of a simulated MP server, looks them up over several connections, and " +
			"verifies every response. Without --rate, each connection sends its next lookup after the previous " +
			"response.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			err := configError(
				b.loadConnectionFlags(),
				checkPositive("prompts", b.promptsPerLength),
				checkPositive("ranks", ranks),
				checkPositive("connections", b.connections),
			)
			if err != nil {
				return err
			}
			if slices.Min(b.promptLengths) < 256 || ranks > 255 {
				return configError(fmt.Errorf("got --tokens %d and --ranks %d: want at least 256 tokens and at most "+
					"255 ranks",
					slices.Min(b.promptLengths), ranks))
			}
			path := "/directory/lookup"
			switch {
			case useMatch:
				path = "/directory/match"
			case useQuery || useMsgpack || publishAddr != "":
				path = "/query"
			}
			return b.measureLookups(cmd, true, func(load *loadgen.Lookups, i int) ([]*loadgen.Prompt, error) {
				var stored *loadgen.StoredPrompts
				var err error
				seed := uint64(time.Now().UnixNano())
				if publishAddr != "" {
					stored, err = loadgen.PublishPrompts(cmd.Context(), publishAddr, seed,
						b.promptsPerLength,
						b.promptLengths[i])
				} else {
					stored, err = load.StorePrompts(cmd.Context(), randomNamePrefix(),
						path, seed, b.promptsPerLength, b.promptLengths[i], ranks)
				}
				if err != nil {
					return nil, err
				}
				if useMsgpack {
					stored.Pack()
				}
				return stored.Prompts, load.LearnStored(cmd.Context(), stored, promptVisibilityTimeout)
			})
		},
	}
	b.addCommonFlags(cmd, "http://127.0.0.1:9300")
	b.addLookupFlags(cmd, 2048, 32768)
	f := cmd.Flags()
	f.IntVar(&ranks, "ranks", 8, "ranks per engine")
	f.BoolVar(&useMatch, "match", false,
		"send lookups to POST /directory/match, which LMCache's coordinator does not support")
	f.BoolVar(&useQuery, "query", false, "use POST /query with JSON, as routers do")
	f.BoolVar(&useMsgpack, "msgpack", false, "use POST /query with MessagePack, as vllm-router does")
	f.StringVar(&publishAddr, "publish", "", "ZeroMQ address, such as tcp://127.0.0.1:5557, for benchmarking NVIDIA "+
		"Dynamo's indexer. The benchmark publishes the prompts as KV events at this address instead of storing "+
		"the prompts")
	cmd.MarkFlagsMutuallyExclusive("match", "query", "msgpack")
	cmd.MarkFlagsMutuallyExclusive("publish", "match", "msgpack")
	return cmd
}
