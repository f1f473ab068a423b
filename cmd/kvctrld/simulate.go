package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/sim/simserver"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// simulation has the options of simulate.
type simulation struct {
	engines simworker.FleetOptions
	workerPorts
	mp       bool // MP servers instead, which are as many, with the same names, prompts and limits
	servers  simserver.Options
	tls      tlsFiles // of MP servers
	prompts  []string
	rate     float64
	duration time.Duration
}

// workerPorts are the addresses at which simulated workers reach the replicas.
type workerPorts struct{ pull, reply []string }

func (p *workerPorts) flags(f *pflag.FlagSet) {
	f.StringSliceVar(&p.pull, "pull", []string{"127.0.0.1:8300"},
		"comma-separated addresses of the replicas' ZeroMQ pull ports, which receive cache events")
	f.StringSliceVar(&p.reply, "reply", []string{"127.0.0.1:8400"},
		"comma-separated addresses of the replicas' ZeroMQ reply ports, which serve worker requests, in the same "+
			"order as --pull")
}

// check also removes tcp://, which LMCache's settings may have in front.
func (p *workerPorts) check() error {
	if len(p.pull) != len(p.reply) || len(p.pull) == 0 {
		return fmt.Errorf("%d --pull and %d --reply addresses: want one of each per replica", len(p.pull), len(p.reply))
	}
	read := func(flag string, addrs []string) (err error) {
		for i, a := range addrs {
			if addrs[i], err = hostPort(strings.TrimPrefix(a, "tcp://")); err != nil {
				return fmt.Errorf("--%s is %w", flag, err)
			}
		}
		return nil
	}
	return errors.Join(read("pull", p.pull), read("reply", p.reply))
}

// mpOnly are the flags that imply --mp.
var mpOnly = []string{"coordinator", "model", "salt", "chunk-size"}

func newSimulate() *cobra.Command {
	var s simulation
	cmd := &cobra.Command{
		Use:   "simulate",
		Short: "run simulated engines or MP servers, for trying kvctrl without GPUs",
		Long: "Runs simulated in-process engines, or MP servers with --mp. They use LMCache's protocols to register, " +
			"send heartbeats and cache events, and carry out operations. Instances are spread evenly over the " +
			"replicas. The simulation runs until SIGTERM, SIGINT or the end of --duration.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := cmd.Context()
			if s.duration > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, s.duration)
				defer cancel()
			}
			s.mp = s.mp || slices.ContainsFunc(mpOnly, cmd.Flags().Changed)
			if err := s.readPrompts(cmd); err != nil {
				return configError(fmt.Errorf("--prompt: %w", err))
			}
			if s.mp {
				if !cmd.Flags().Changed("name") {
					s.engines.Name = "mp-"
				}
				return s.runServers(ctx, cmd.OutOrStdout())
			}
			warnIgnored(cmd, "it applies only to --mp, because LMCache workers do not support TLS",
				"cacert", "cert", "key")
			return s.runEngines(ctx, cmd.OutOrStdout())
		},
	}
	f, e, w := cmd.Flags(), &s.engines, &s.engines.Worker
	s.workerPorts.flags(f)
	f.IntVar(&e.Instances, "instances", 4, "number of simulated engines or MP servers")
	f.IntVar(&e.Ranks, "ranks", 1, "workers per instance")
	f.StringVar(&e.Name, "name", "sim-",
		"prefix of the instance names, which are numbered from 0; with --mp, the default is mp-")
	f.StringVar(&w.IP, "ip", "", "IP address at which the simulated instances accept operations (default: the local "+
		"IP address that is used to reach the first --pull or --coordinator address)")
	f.Uint64Var(&e.Seed, "seed", 1, "random seed; the same seed stores the same prompts")
	f.Float64Var(&s.rate, "rate", 20,
		"prompts stored per second by the whole fleet; 0 for as many as possible, -1 for none")
	f.DurationVar(&w.HeartbeatEvery, "heartbeat", time.Second,
		"interval between heartbeats; 0 disables heartbeats, which is LMCache's default")
	f.IntVar(&w.Capacity, "capacity", 4096,
		"capacity of each engine's storage backend or each MP server's L1 cache, in chunks; 0 for no limit")
	f.DurationVar(&s.duration, "duration", 0, "duration of the simulation; 0 to run until stopped")
	f.StringArrayVar(&s.prompts, "prompt", nil, "token IDs of a prompt, such as 0..1023, that the first instance "+
		"stores at startup and never evicts; repeatable")

	f.BoolVar(&s.mp, "mp", false,
		"simulate MP servers instead of engines; implied by --coordinator, --model, --salt and --chunk-size")
	f.StringSliceVar(&s.servers.Coordinators, "coordinator", []string{"http://127.0.0.1:9300"},
		"comma-separated URLs of the replicas' MP port; a server fails over to the next URL when one is unreachable")
	f.StringVar(&s.servers.Model, "model", "sim", "model name of the MP servers' chunks")
	f.StringVar(&s.servers.Salt, "salt", "", "cache_salt of the MP servers' chunks")
	f.IntVar(&s.servers.ChunkSize, "chunk-size", tokens.DefaultChunkSize, "chunk size of the MP servers, in tokens")
	s.tls.flags(f)
	for _, flag := range append([]string{"mp"}, mpOnly...) {
		cmd.MarkFlagsMutuallyExclusive(flag, "pull")
		cmd.MarkFlagsMutuallyExclusive(flag, "reply")
	}
	return cmd
}

// readPrompts reads every --prompt. The model, cache salt and world size in a prompt file configure the simulated
// fleet, so they must agree with the flags and with the other prompt files.
func (s *simulation) readPrompts(cmd *cobra.Command) error {
	changed := cmd.Flags().Changed
	fleet := selector{mpModel: mpModel{Name: s.servers.Model, Salt: s.servers.Salt, World: s.engines.Ranks},
		hasName: changed("model"), hasSalt: changed("salt"), hasWorld: changed("ranks")}
	for _, arg := range s.prompts {
		p, err := parsePromptArg(arg, cmd.InOrStdin())
		if err != nil {
			return err
		}
		if err := checkTruncation(p); err != nil {
			return err
		}
		if len(p.Tags) > 0 || p.Adapter != "" {
			return errors.New("the prompt file has tags or a LoRA adapter, which the simulator does not support")
		}
		if what := tenantAttribute(p.Attributes); what != "" && !s.mp {
			return fmt.Errorf("the prompt file has %s, which only MP servers support: add --mp", what)
		}
		if fleet, err = fleet.merge(p.Attributes); err != nil {
			return err
		}
		s.engines.Worker.Keep = append(s.engines.Worker.Keep, p.Tokens)
	}
	s.servers.Model, s.servers.Salt, s.engines.Ranks = fleet.Name, fleet.Salt, fleet.World
	return nil
}

// play lets a fleet store prompts until the simulation ends.
func (s *simulation) play(ctx context.Context, run func(ctx context.Context, perSecond float64)) {
	if s.rate >= 0 {
		run(ctx, s.rate)
	} else {
		<-ctx.Done()
	}
}

func (s *simulation) runEngines(ctx context.Context, out io.Writer) error {
	o := s.engines
	err := configError(s.workerPorts.check())
	if err == nil && o.Worker.IP == "" {
		o.Worker.IP, err = ownAddress(s.pull[0])
	}
	if err != nil {
		return err
	}
	o.Parallel = 8
	if o.Instances*o.Ranks <= 64 {
		o.Parallel = 1 // a small fleet registers in order, so that answers are the same in each run
	}
	for i := range s.pull {
		o.Endpoints = append(o.Endpoints, simworker.Endpoint{Pull: s.pull[i], Reply: s.reply[i]})
	}
	fleet, err := simworker.NewFleet(o)
	if err != nil {
		return configError(err)
	}
	stopInOrder()
	if err := fleet.Start(ctx); err != nil {
		return fmt.Errorf("cannot register with a controller at %v: %w", s.reply, err)
	}
	for _, tokens := range o.Worker.Keep {
		for rank := range o.Ranks {
			fleet.Worker(0, rank).Store(tokens)
		}
	}
	fmt.Fprintf(out, "registered %d instances with %d worker(s) each: %s0 to %s%d\n",
		o.Instances, o.Ranks, o.Name, o.Name, o.Instances-1)
	s.play(ctx, fleet.Run)
	fleet.Flush(5 * time.Second) // whatever is not sent in time is lost, as in LMCache
	st := fleet.Stats()
	fmt.Fprintf(out, "sent %d operations in %d messages, %d heartbeats, %d full syncs\n",
		st.Sent.Operations, st.Sent.Messages, st.Heartbeats, st.Syncs)
	return fleet.Stop()
}

// ownAddress returns this host's address on the route to another host, as LMCache's workers
// determine theirs. Nothing is sent.
func ownAddress(to string) (string, error) {
	conn, err := net.Dial("udp", to)
	if err != nil {
		return "", fmt.Errorf("cannot determine the local address on the route to %s (set it with --ip): %w", to, err)
	}
	defer conn.Close()
	host, _, err := net.SplitHostPort(conn.LocalAddr().String())
	return host, err
}

func (s *simulation) runServers(ctx context.Context, out io.Writer) error {
	e, o := s.engines, s.servers
	var err error
	if o.Coordinators, err = each(restURL)(o.Coordinators); err != nil {
		return configError(fmt.Errorf("--coordinator: %w", err))
	}
	o.IP, o.Ranks, o.Capacity = e.Worker.IP, e.Ranks, e.Worker.Capacity
	o.Keep, o.Heartbeat = e.Worker.Keep, e.Worker.HeartbeatEvery
	o.EvictionInterval = -1 // at a high --rate, periodic eviction would drop most stores
	if o.IP == "" && len(o.Coordinators) > 0 {
		if o.IP, err = ownAddress(net.JoinHostPort(hostOfURL(o.Coordinators[0]), "9")); err != nil {
			return err
		}
	}
	if o.TLS, err = s.tls.config(); err != nil {
		return configError(err)
	}
	if o.Key, err = ownToken(""); err != nil {
		return err
	}
	fleet, err := simserver.NewFleet(simserver.FleetOptions{Servers: e.Instances,
		Name: e.Name, Seed: e.Seed, Server: o})
	if err != nil {
		return configError(err)
	}
	stopInOrder()
	if err := fleet.Start(ctx); err != nil {
		return err
	}
	for _, prompt := range o.Keep {
		fleet.Server(0).Serve(prompt)
	}
	fmt.Fprintf(out, "registered %d MP servers with %d rank(s) each: %s0 to %s%d\n",
		e.Instances, e.Ranks, e.Name, e.Name, e.Instances-1)
	s.play(ctx, fleet.Run)
	err = fleet.Stop()
	st := fleet.Stats()
	fmt.Fprintf(out,
		"sent %d events in %d batches, %d heartbeats; lost %d events; carried out %d deletes and %d prefetches\n",
		st.Entries, st.Batches, st.Heartbeats, st.Lost, st.Deletes, st.Prefetches)
	return err
}
