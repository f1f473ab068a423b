package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// This file has the simulate command.

// simulation has the flag values of the simulate command.
type simulation struct {
	// engines configures the simulated in-process engines. A fleet of MP servers takes its size, names, seed, capacity
	// and permanent prompts from here too.
	engines     simworker.FleetOptions
	workerPorts // --pull and --reply

	simulateMP bool              // --mp: simulate MP servers instead of in-process engines
	servers    simserver.Options // the settings that only MP servers have
	tls        tlsFiles          // TLS files with which the MP servers connect to the coordinator

	routing    string   // --routing
	lookupURLs []string // --lookup-url

	promptArgs       []string      // each --prompt, not yet parsed
	plugin           bool          // --plugin
	idleEngine       string        // --idle-engine, not yet parsed
	promptsPerSecond float64       // --rate for the whole fleet; 0 is unlimited, and a negative value stores nothing
	duration         time.Duration // --duration; 0 runs until a signal
}

// mpOnlyFlags are the flags that imply --mp.
var mpOnlyFlags = []string{"coordinator", "model", "salt", "chunk-size"}

// simulatedSuffix stands for the suffix under which the engine plugin registers a model with an MP server.
const simulatedSuffix = "~kv0000000000000001"

// newSimulate returns the simulate command, which runs a fleet of simulated engines or MP servers.
func newSimulate() *cobra.Command {
	var s simulation
	cmd := &cobra.Command{
		Use:   "simulate",
		Short: "run simulated engines or MP servers, for trying kvctrl without GPUs",
		Long: "Runs simulated in-process engines, or MP servers with --mp. They use LMCache's protocols to register, " +
			"send heartbeats and cache events, and carry out operations. Instances are spread evenly over the " +
			"replicas, and switch to another if theirs fails, as real ones do behind a load balancer. " +
			"With --routing cache-aware, a simulated router looks up each request in kvctrl. " +
			"The simulation runs until SIGTERM, SIGINT or the end of --duration.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := cmd.Context()
			if s.duration > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, s.duration)
				defer cancel()
			}
			s.simulateMP = s.simulateMP || slices.ContainsFunc(mpOnlyFlags, cmd.Flags().Changed)
			if err := s.readPrompts(cmd); err != nil {
				return configError(fmt.Errorf("--prompt: %w", err))
			}
			if err := s.checkRouting(); err != nil {
				return configError(err)
			}
			if s.simulateMP {
				if !cmd.Flags().Changed("name") {
					s.engines.Name = "mp-"
				}
				return s.runServers(ctx, cmd.OutOrStdout())
			}
			if s.routing == routingSticky {
				warnIgnored(cmd, "it applies only to --mp, because LMCache workers do not support TLS",
					"cacert", "cert", "key")
			}
			if err := s.readIdleEngine(cmd); err != nil {
				return configError(fmt.Errorf("--idle-engine: %w", err))
			}
			if s.plugin {
				s.engines.Worker.Plugin = pluginwire.Current
			}
			return s.runEngines(ctx, cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	fleet := &s.engines
	worker := &s.engines.Worker
	s.workerPorts.addFlags(f)
	f.IntVar(&fleet.Instances, "instances", 4, "number of simulated engines or MP servers")
	f.IntVar(&fleet.Ranks, "ranks", 1, "workers per instance")
	f.StringVar(&fleet.Name, "name", "sim-",
		"prefix of the instance names, which are numbered from 0; with --mp, the default is mp-")
	f.StringVar(&worker.IP, "ip", "", "IP address at which the simulated instances accept operations (default: the "+
		"local IP address that is used to reach the first --pull or --coordinator address)")
	f.Uint64Var(&fleet.Seed, "seed", 1, "random seed; the same seed stores the same prompts")
	f.Float64Var(&s.promptsPerSecond, "rate", 20,
		"prompts stored per second by the whole fleet; 0 for as many as possible, -1 for none")
	f.DurationVar(&worker.HeartbeatInterval, "heartbeat", time.Second,
		"interval between heartbeats; 0 disables heartbeats, which is LMCache's default")
	f.IntVar(&worker.Capacity, "capacity", 4096,
		"capacity of each engine's storage backend or each MP server's L1 cache, in chunks; 0 for no limit")
	f.DurationVar(&s.duration, "duration", 0, "duration of the simulation; 0 to run until stopped")
	f.StringArrayVar(&s.promptArgs, "prompt", nil, "token IDs of a prompt, such as 0..1023, that the first instance "+
		"stores at startup and never evicts; repeatable")
	f.StringVar(&s.idleEngine, "idle-engine", "",
		"NAME=TOKENS adds an engine that holds only this prompt, such as lmcache_instance_1=1,2,3,4")
	f.BoolVar(&s.plugin, "plugin", false, "simulate engines with the engine plugin kvctrl-lmcache")

	f.BoolVar(&s.simulateMP, "mp", false,
		"simulate MP servers instead of engines; implied by --coordinator, --model, --salt and --chunk-size")
	f.StringSliceVar(&s.servers.Coordinators, "coordinator", []string{"http://127.0.0.1:9300"},
		"comma-separated URLs of the replicas' MP port; a server fails over to the next URL when one is unreachable")
	f.StringVar(&s.servers.Model, "model", "sim", "model name of the MP servers' chunks")
	f.StringVar(&s.servers.Salt, "salt", "", "cache_salt of the MP servers' chunks")
	f.IntVar(&s.servers.ChunkSize, "chunk-size", lmcache.DefaultChunkSize, "chunk size of the MP servers, in tokens")
	s.addRoutingFlags(cmd)
	s.tls.addFlags(f)
	for _, flag := range append([]string{"mp"}, mpOnlyFlags...) {
		cmd.MarkFlagsMutuallyExclusive(flag, "pull")
		cmd.MarkFlagsMutuallyExclusive(flag, "reply")
		cmd.MarkFlagsMutuallyExclusive(flag, "idle-engine")
	}
	return cmd
}

// readPrompts reads every --prompt. The model, cache salt and world size in a prompt file configure the simulated
// fleet, so they must agree with the flags and with the other prompt files.
func (s *simulation) readPrompts(cmd *cobra.Command) error {
	changed := cmd.Flags().Changed
	fleet := modelSelector{
		Name: s.servers.Model, Salt: s.servers.Salt, WorldSize: s.engines.Ranks,
		hasName:      changed("model"),
		hasSalt:      changed("salt"),
		hasWorldSize: changed("ranks"),
	}
	for _, arg := range s.promptArgs {
		prompt, err := readPromptArg(cmd, arg)
		if err != nil {
			return err
		}
		if err := checkTruncation(prompt); err != nil {
			return err
		}
		if len(prompt.Tags) > 0 || prompt.Adapter != "" {
			return errors.New("the prompt file has tags or a LoRA adapter, which the simulator does not support")
		}
		if prompt.Salt != nil && *prompt.Salt != "" && !s.simulateMP {
			return errors.New("the prompt file has a cache_salt, which only simulated MP servers support: add --mp")
		}
		fleet, err = fleet.merge(prompt.Attributes)
		if err != nil {
			return err
		}
		s.engines.Worker.Keep = append(s.engines.Worker.Keep, prompt.Tokens)
	}
	s.servers.Model = fleet.Name
	s.servers.Salt = fleet.Salt
	s.engines.Ranks = fleet.WorldSize
	return nil
}

// readIdleEngine reads --idle-engine, whose prompt becomes the last one that the workers keep.
func (s *simulation) readIdleEngine(cmd *cobra.Command) error {
	if s.idleEngine == "" {
		return nil
	}
	name, arg, _ := strings.Cut(s.idleEngine, "=")
	if name == "" || arg == "" {
		return fmt.Errorf("got %q, want NAME=TOKENS", s.idleEngine)
	}
	prompt, err := readPromptArg(cmd, arg)
	if err != nil {
		return err
	}
	s.engines.Idle = name
	s.engines.Worker.Keep = append(s.engines.Worker.Keep, prompt.Tokens)
	return nil
}

// generateLoad calls run, which makes a fleet store prompts at the configured rate until ctx ends. With a negative
// rate, generateLoad only waits for ctx.
func (s *simulation) generateLoad(ctx context.Context, run loadFunc) {
	if s.promptsPerSecond >= 0 {
		run(ctx, s.promptsPerSecond)
	} else {
		<-ctx.Done()
	}
}

// runEngines runs simulated in-process engines until ctx ends, and then prints their statistics to out.
func (s *simulation) runEngines(ctx context.Context, out io.Writer) error {
	opts := s.engines
	err := configError(s.workerPorts.normalize())
	if err == nil && opts.Worker.IP == "" {
		opts.Worker.IP, err = defaultAdvertisedIP(s.pull[0])
	}
	if err != nil {
		return err
	}
	opts.Failover = len(s.pull) > 1
	opts.Parallel = 8
	if opts.Instances*opts.Ranks <= 64 {
		opts.Parallel = 1 // A small fleet registers sequentially, so that lookup results are reproducible.
	}
	for i := range s.pull {
		opts.Endpoints = append(opts.Endpoints, simworker.Endpoint{Pull: s.pull[i], Reply: s.reply[i]})
	}
	fleet, err := simworker.NewFleet(opts)
	if err != nil {
		return configError(err)
	}
	load, err := s.routedLoad(ctx, fleet.Run, func(instance int, prompt []int64) {
		for rank := range opts.Ranks {
			fleet.Worker(instance, rank).Store(prompt)
		}
	})
	if err != nil {
		return err
	}
	enableGracefulShutdown()
	if err := fleet.Start(ctx); err != nil {
		return fmt.Errorf("cannot register with a controller at %v: %w", s.reply, err)
	}
	for i, tokens := range opts.Worker.Keep {
		instance := 0
		if i == len(s.promptArgs) { // the prompt of --idle-engine
			instance = opts.Instances
		}
		for rank := range opts.Ranks {
			fleet.Worker(instance, rank).Store(tokens)
		}
	}
	fmt.Fprintf(out, "registered %d instances with %d worker(s) each: %s0 to %s%d\n",
		opts.Instances, opts.Ranks, opts.Name, opts.Name, opts.Instances-1)
	s.generateLoad(ctx, load)
	fleet.Flush(5 * time.Second) // Events that are not sent in time are dropped, as in LMCache.
	stats := fleet.Stats()
	fmt.Fprintf(out, "sent %d operations in %d messages, %d heartbeats, %d full syncs\n",
		stats.Sent.Operations, stats.Sent.Messages, stats.Heartbeats, stats.Syncs)
	return fleet.Stop()
}

// runServers runs simulated MP servers until ctx ends, and then prints their statistics to out.
func (s *simulation) runServers(ctx context.Context, out io.Writer) error {
	common := s.engines
	opts := s.servers
	var err error
	opts.Coordinators, err = values.Each(values.ParseRESTURL)(opts.Coordinators)
	if err != nil {
		return configError(fmt.Errorf("--coordinator: %w", err))
	}
	opts.IP = common.Worker.IP
	if s.plugin {
		opts.Model += simulatedSuffix
	}
	opts.RetryLost = true
	opts.Ranks = common.Ranks
	opts.Capacity = common.Worker.Capacity
	opts.Keep = common.Worker.Keep
	opts.Heartbeat = common.Worker.HeartbeatInterval
	opts.EvictionInterval = -1 // At a high --rate, periodic eviction would drop most stores.
	if opts.IP == "" && len(opts.Coordinators) > 0 {
		const anyPort = "9" // Only the host determines the route.
		opts.IP, err = defaultAdvertisedIP(net.JoinHostPort(values.HostOfURL(opts.Coordinators[0]), anyPort))
		if err != nil {
			return err
		}
	}
	opts.TLS, err = s.tls.loadConfig()
	if err != nil {
		return configError(err)
	}
	keys, err := settings.APIKeys(nil, settings.Environment(os.Environ())) // as LMCache reads them
	if err != nil {
		return configError(err)
	}
	opts.Key, err = ownToken("", keys...)
	if err != nil {
		return err
	}
	fleet, err := simserver.NewFleet(simserver.FleetOptions{
		Servers: common.Instances,
		Name:    common.Name,
		Seed:    common.Seed,
		Server:  opts,
	})
	if err != nil {
		return configError(err)
	}
	if len(s.lookupURLs) == 0 {
		s.lookupURLs = opts.Coordinators
	}
	load, err := s.routedLoad(ctx, fleet.Run, func(server int, prompt []int64) { fleet.Server(server).Serve(prompt) })
	if err != nil {
		return err
	}
	enableGracefulShutdown()
	if err := fleet.Start(ctx); err != nil {
		return err
	}
	for _, prompt := range opts.Keep {
		fleet.Server(0).Serve(prompt)
	}
	fmt.Fprintf(out, "registered %d MP servers with %d rank(s) each: %s0 to %s%d\n",
		common.Instances, common.Ranks, common.Name, common.Name, common.Instances-1)
	s.generateLoad(ctx, load)
	err = fleet.Stop()
	stats := fleet.Stats()
	fmt.Fprintf(out,
		"sent %d events in %d batches, %d heartbeats; lost %d events; carried out %d deletes and %d prefetches\n",
		stats.Entries, stats.Batches, stats.Heartbeats, stats.Lost, stats.Deletes, stats.Prefetches)
	return err
}
