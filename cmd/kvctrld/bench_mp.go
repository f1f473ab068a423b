package main

import (
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
)

func newBenchStores() *cobra.Command {
	var b benched
	var s loadgen.Stores
	cmd := &cobra.Command{
		Use:   "mp-events",
		Short: "measure cache event throughput for MP servers",
		Long: "Registers simulated MP servers and sends store events to POST /events in the order that LMCache uses: " +
			"L1 before L2, and one rank after another. The servers and their chunks stay registered afterwards.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.rest(), positive("servers", s.Servers), positive("entries", s.Entries),
				positive("ranks", s.Ranks)); err != nil {
				return err
			}
			if s.Ranks > 255 || s.TokenIDs < 0 || b.duration <= 0 && s.Placements == 0 {
				return configError(fmt.Errorf("got --ranks %d, --token-ids %d and --duration %s: want at most 255 "+
					"ranks, a non-negative --token-ids, and a --duration or --placements "+
					"limit", s.Ranks, s.TokenIDs, b.duration))
			}
			s.Addrs, s.Name, s.Duration = b.hosts(), unusedName(), b.duration
			if s.Beats > 0 { // they must not wait here
				defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(s.Servers + 2))
			}
			if err := b.begin(); err != nil {
				return err
			}
			met, err := s.Run(cmd.Context())
			if err != nil {
				return err
			}
			return b.showStores(cmd, met)
		},
	}
	b.common(cmd, "http://127.0.0.1:9300")
	f := cmd.Flags()
	f.IntVar(&s.Servers, "servers", 4, "number of MP servers; each has one request in flight")
	f.IntVar(&s.Entries, "entries", 4000, "events per request, half for L1 and half for L2")
	f.IntVar(&s.Ranks, "ranks", 8, "ranks per engine; each rank has one event per chunk")
	f.IntVar(&s.TokenIDs, "token-ids", 0,
		"number of token IDs to send with each chunk. LMCache sends 256. With 256, the chunk hashes form a prefix "+
			"hash chain that can be verified against the token IDs")
	f.Float64Var(&s.Rate, "rate", 0, "requests per second per server; 0 sends each request after the previous response")
	f.Uint64Var(&s.Placements, "placements", 0,
		"number of cache events after which the benchmark stops; use --duration 0 to remove the time limit")
	f.Float64Var(&s.Beats, "heartbeats", 0,
		"number of heartbeats to send per second; the benchmark reports the heartbeat latency")
	return cmd
}

func (b *benched) showStores(cmd *cobra.Command, met *loadgen.StoreFigures) error {
	cpu, err := b.cpu(met.Placements)
	if err != nil {
		return err
	}
	f := figures{
		{"per_second", "ENTRIES/S", "%.0f", float64(met.Placements) / met.Elapsed.Seconds()},
		{"placements", "ENTRIES", "%d", met.Placements},
		{"chunks", "CHUNKS", "%d", met.Chunks},
		{"seconds", "SECONDS", "%.2f", met.Elapsed.Seconds()},
		{"p50_ms", "P50 MS", "%.1f", millis(met.Requests.Percentile(50))},
		{"max_ms", "MAX MS", "%.1f", millis(met.Requests.Max())},
		{"queued", "QUEUED", "%d", met.Queued},
		{"controller_cpu_us", "CPU US", "%.3f", known(cpu)},
		{"heartbeat_p50_ms", "HEARTBEAT P50 MS", "%.2f", known(millis(met.Beats.Percentile(50)))},
		{"heartbeat_p99_ms", "P99 MS", "%.2f", known(millis(met.Beats.Percentile(99)))},
		{"heartbeat_max_ms", "MAX MS", "%.2f", known(millis(met.Beats.Max()))},
	}
	return b.print(cmd, f, f)
}

func newBenchStored() *cobra.Command {
	var b benched
	var ranks int
	var match, query, packed bool
	var publish string
	cmd := &cobra.Command{
		Use:   "mp-lookup",
		Short: "measure lookup throughput and latency for MP servers",
		Long: "Stores prompts in L1 and L2 of a simulated MP server, looks them up over several connections, and " +
			"verifies every response. Without --rate, each connection sends its next lookup after the previous " +
			"response.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.rest(), positive("prompts", b.prompts), positive("ranks", ranks),
				positive("connections", b.connections)); err != nil {
				return err
			}
			if slices.Min(b.sizes) < 256 || ranks > 255 {
				return configError(fmt.Errorf("got --tokens %d and --ranks %d: want at least 256 tokens and at most "+
					"255 ranks",
					slices.Min(b.sizes), ranks))
			}
			path := "/directory/lookup"
			switch {
			case match:
				path = "/directory/match"
			case query || packed || publish != "":
				path = "/query"
			}
			return b.lookups(cmd, true, func(l *loadgen.Lookups, i int) ([]*loadgen.Prompt, error) {
				var stored *loadgen.StoredPrompts
				var err error
				if seed := uint64(time.Now().UnixNano()); publish != "" {
					stored, err = loadgen.PublishPrompts(cmd.Context(), publish, seed, b.prompts, b.sizes[i])
				} else {
					stored, err = loadgen.StorePrompts(cmd.Context(), l.Addrs[0], unusedName(),
						path, seed, b.prompts, b.sizes[i], ranks)
				}
				if err != nil {
					return nil, err
				}
				if packed {
					stored.Pack()
				}
				return stored.Prompts, l.LearnStored(cmd.Context(), stored, 30*time.Second)
			})
		},
	}
	b.common(cmd, "http://127.0.0.1:9300")
	b.lookupFlags(cmd, 2048, 32768)
	f := cmd.Flags()
	f.IntVar(&ranks, "ranks", 8, "ranks per engine")
	f.BoolVar(&match, "match", false,
		"send lookups to POST /directory/match, which LMCache's coordinator does not support")
	f.BoolVar(&query, "query", false, "use POST /query with JSON, as routers do")
	f.BoolVar(&packed, "msgpack", false, "use POST /query with MessagePack, as vllm-router does")
	f.StringVar(&publish, "publish", "", "ZeroMQ address, such as tcp://127.0.0.1:5557, for benchmarking NVIDIA "+
		"Dynamo's indexer. The benchmark publishes the prompts as KV events at this address instead of storing "+
		"the prompts")
	cmd.MarkFlagsMutuallyExclusive("match", "query", "msgpack")
	cmd.MarkFlagsMutuallyExclusive("publish", "match", "msgpack")
	return cmd
}
