package main

import (
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/loadgen"
)

func newBenchStores() *cobra.Command {
	var b benched
	var s loadgen.Stores
	cmd := &cobra.Command{
		Use:   "mp-events",
		Short: "measure how many stores of MP servers per second a coordinator takes",
		Long: "Registers MP servers, which report new chunks to POST /events as LMCache's do: " +
			"a list for L1, then the same for L2, and in\n" +
			"each all chunks of the first rank, then those of the next. They stay registered, with their chunks.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.rest(), positive("servers", s.Servers), positive("entries", s.Entries),
				positive("ranks", s.Ranks)); err != nil {
				return err
			}
			if s.Ranks > 255 || s.TokenIDs < 0 || b.duration <= 0 && s.Placements == 0 {
				return configError(fmt.Errorf("%d ranks, %d token ids, duration %s: "+
					"want at most 255 ranks, no negative number, and an end", s.Ranks, s.TokenIDs, b.duration))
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
	f.IntVar(&s.Servers, "servers", 4, "MP servers, each with one request at a time")
	f.IntVar(&s.Entries, "entries", 4000, "entries of a request: a half in L1, a half in L2")
	f.IntVar(&s.Ranks, "ranks", 8, "ranks of the engine, each of which has an entry for every chunk")
	f.IntVar(&s.TokenIDs, "token-ids", 0, "token ids of each chunk; LMCache sends 256")
	f.Float64Var(&s.Rate, "rate", 0, "requests per second of each server; 0 for the next one after each answer")
	f.Uint64Var(&s.Placements, "placements", 0, "stop after this many entries; with --duration 0, only then")
	f.Float64Var(&s.Beats, "heartbeats", 0, "heartbeats per second beside the stores, whose latency is measured")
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
		Short: "measure lookups of prompts at a coordinator",
		Long: "Makes an MP server store prompts in L1 and L2, " +
			"then looks them up in turn over a few connections and checks every answer.\n" +
			"Each connection sends the next lookup as soon as it has an answer.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.rest(), positive("prompts", b.prompts), positive("ranks", ranks),
				positive("connections", b.connections)); err != nil {
				return err
			}
			if slices.Min(b.sizes) < 256 || ranks > 255 {
				return configError(fmt.Errorf("%d tokens and %d ranks: want at least 256, and at most 255 ranks",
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
	f.IntVar(&ranks, "ranks", 8, "ranks of the engine")
	f.BoolVar(&match, "match", false,
		"ask how much each server has (/directory/match), which LMCache's coordinator cannot answer")
	f.BoolVar(&query, "query", false, "ask as routers do (/query)")
	f.BoolVar(&packed, "msgpack", false, "ask as vllm-router does: /query in msgpack")
	f.StringVar(&publish, "publish", "", "for NVIDIA Dynamo's indexer: "+
		"store nothing, and publish the prompts as KV events at this address, such as tcp://127.0.0.1:5557")
	cmd.MarkFlagsMutuallyExclusive("match", "query", "msgpack")
	cmd.MarkFlagsMutuallyExclusive("publish", "match", "msgpack")
	return cmd
}
