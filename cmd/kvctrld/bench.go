package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/url"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

func newBench() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "benchmark lookups and cache events against kvctrl or LMCache",
		Long: "Benchmarks a running controller, or a coordinator with the mp- subcommands. The benchmarks use only " +
			"REST and LMCache's protocols, so they also work against LMCache's own controller and coordinator. For a " +
			"cluster with authentication, set KVCTRL_TOKEN. docs/benchmarks.md has the results of a full run (make " +
			"bench).",
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(newBenchLookup(), newBenchEvents(), newBenchStores(), newBenchStored(), newBenchTrace())
	return cmd
}

// benched has the options that both benchmarks share: the controller's addresses, and the
// form of the output.
type benched struct {
	addrs []string
	workerPorts
	connections int
	duration    time.Duration
	pids        []int
	json        bool

	// Of lookups:
	sizes   []int
	prompts int
	rate    float64

	used time.Duration // CPU time of pids before the load
}

func (b *benched) flags(cmd *cobra.Command) {
	b.common(cmd, "http://127.0.0.1:9000")
	b.workerPorts.flags(cmd.Flags())
}

// common has the flags of both planes.
func (b *benched) common(cmd *cobra.Command, addr string) {
	f := cmd.Flags()
	f.StringSliceVar(&b.addrs, "addr", []string{addr}, "comma-separated REST URLs of all replicas")
	f.DurationVar(&b.duration, "duration", 10*time.Second, "duration of the measurement")
	f.IntSliceVar(&b.pids, "pid", nil,
		"comma-separated process IDs of local servers; the output includes the CPU time that these processes use per "+
			"operation")
	f.BoolVar(&b.json, "json", false, "print the results as JSON")
}

// lookupFlags has those of lookups on both planes.
func (b *benched) lookupFlags(cmd *cobra.Command, sizes ...int) {
	f := cmd.Flags()
	f.IntVar(&b.connections, "connections", 4, "number of keep-alive connections, spread over the replicas")
	f.IntSliceVar(&b.sizes, "tokens", sizes,
		"comma-separated prompt lengths in tokens; each is measured for the full --duration")
	f.IntVar(&b.prompts, "prompts", 16, "number of different prompts of each length")
	f.Float64Var(&b.rate, "rate", 0,
		"target lookups per second (open loop); 0 sends each lookup after the previous response (closed loop)")
}

// check validates the addresses of all ports, and converts those of REST to the form http://host:port.
func (b *benched) check() error {
	return errors.Join(b.rest(), b.workerPorts.check(), positive("connections", b.connections))
}

// rest checks the REST addresses.
func (b *benched) rest() error {
	if len(b.addrs) == 0 {
		return errors.New("--addr is empty")
	}
	for i, a := range b.addrs {
		to, err := restURL(a)
		u, _ := url.Parse(to)
		if err != nil || u.Scheme != "http" || u.Port() == "" {
			return fmt.Errorf("address %q: want http://host:port", a)
		}
		b.addrs[i] = "http://" + u.Host
	}
	return nil
}

// hosts returns the REST addresses as host:port.
func (b *benched) hosts() (hosts []string) {
	for _, a := range b.addrs {
		hosts = append(hosts, strings.TrimPrefix(a, "http://"))
	}
	return hosts
}

// begin comes before the load. It records the CPU time that the processes have used so far.
func (b *benched) begin() (err error) {
	stopInOrder() // what is registered for the load is removed again
	b.used, err = loadgen.CPUTime(b.pids)
	return err
}

// cpu returns the CPU time per operation since begin, in microseconds; 0 without --pid.
func (b *benched) cpu(operations uint64) (micros float64, err error) {
	now, err := loadgen.CPUTime(b.pids)
	return float64((now - b.used).Microseconds()) / float64(max(operations, 1)), err
}

// figure is one result of a benchmark.
type figure struct {
	name   string // in JSON; "" for none
	head   string // of its column for people; "" for none
	format string // in that column
	value  any    // nil if it is not known
}

// figures are the results of one measurement.
type figures []figure

// MarshalJSON leaves out what is not known.
func (f figures) MarshalJSON() ([]byte, error) {
	values := map[string]any{}
	for _, x := range f {
		if x.name != "" && x.value != nil {
			values[x.name] = x.value
		}
	}
	return json.Marshal(values)
}

// known returns nil for a figure that was not measured, which is 0.
func known(v float64) any {
	if v == 0 {
		return nil
	}
	return v
}

// print prints results as JSON, whose form a program knows, or as a table.
func (b *benched) print(cmd *cobra.Command, form any, results ...figures) error {
	if b.json {
		return json.NewEncoder(cmd.OutOrStdout()).Encode(form)
	}
	lines := make([][]any, 1+len(results))
	for i, f := range results {
		for _, x := range f {
			if x.head == "" {
				continue
			}
			if i == 0 {
				lines[0] = append(lines[0], x.head)
			}
			text := "-"
			if x.value != nil {
				text = fmt.Sprintf(x.format, x.value)
			}
			lines[i+1] = append(lines[i+1], text)
		}
	}
	return table(cmd, func(w io.Writer) {
		for _, cells := range lines {
			row(w, cells...)
		}
	})
}

// lookups measures lookups of prompts of each length, which learn has stored or not, and prints what they took.
func (b *benched) lookups(cmd *cobra.Command, found bool,
	learn func(l *loadgen.Lookups, i int) ([]*loadgen.Prompt, error)) error {
	// One thread can handle all answers of a controller, and leaves it the other cores. More would look for work.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	l := loadgen.Lookups{Addrs: b.hosts(), Connections: b.connections, Rate: b.rate, Duration: b.duration}
	var all []figures
	for i, tokens := range b.sizes {
		prompts, err := learn(&l, i)
		if err != nil {
			return err
		}
		if err := b.begin(); err != nil {
			return err
		}
		met, err := l.Run(cmd.Context(), prompts)
		if err != nil {
			return err
		}
		took, answered := &met.Latencies, met.Latencies.Count()-met.Unanswered
		cpu, err := b.cpu(answered)
		if err != nil {
			return err
		}
		all = append(all, figures{
			{"tokens", "TOKENS", "%d", tokens},
			{"hit", "", "", found},
			{"", "FOUND", "%s", yesNo(found)},
			{"per_second", "LOOKUPS/S", "%.0f", float64(answered) / met.Elapsed.Seconds()},
			{"p50_ms", "P50 MS", "%.3f", millis(took.Percentile(50))},
			{"p90_ms", "P90 MS", "%.3f", millis(took.Percentile(90))},
			{"p99_ms", "P99 MS", "%.3f", millis(took.Percentile(99))},
			{"max_ms", "MAX MS", "%.3f", millis(took.Max())},
			{"lookups", "", "", took.Count()},
			{"unanswered", "NO RESPONSE", "%d", met.Unanswered},
			{"controller_cpu_us", "CPU US", "%.1f", known(cpu)},
		})
	}
	return b.print(cmd, all, all...)
}

func millis(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e6 }

// unusedName returns a random prefix for instance names, so that runs do not share names.
func unusedName() string { return fmt.Sprintf("bench-%06x-", rand.Uint32N(1<<24)) }

func positive(name string, v int) error {
	if v < 1 {
		return fmt.Errorf("--%s %d: want at least 1", name, v)
	}
	return nil
}

func newBenchLookup() *cobra.Command {
	var b benched
	var miss bool
	cmd := &cobra.Command{
		Use:   "lookup",
		Short: "measure lookup throughput and latency for in-process engines",
		Long: "Stores prompts through a simulated engine, looks them up over several connections, and verifies every " +
			"response. Without --rate, each connection sends its next lookup after the previous response. With " +
			"--rate, latency is measured from each lookup's scheduled time, so it includes queueing. LMCache's own " +
			"controller needs PYTHONHASHSEED=0.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.check(), positive("prompts", b.prompts),
				positive("tokens", slices.Min(b.sizes))); err != nil {
				return err
			}
			made, seed := make([][]*loadgen.Prompt, len(b.sizes)), uint64(time.Now().UnixNano())
			for i, tokens := range b.sizes {
				made[i] = loadgen.NewPrompts(seed, b.prompts, tokens)
			}
			instance := ""
			if !miss {
				w, err := b.store(cmd.Context(), made)
				if err != nil {
					return err
				}
				defer w.Stop()
				defer w.Deregister()
				instance = w.Instance()
			}
			return b.lookups(cmd, !miss, func(l *loadgen.Lookups, i int) ([]*loadgen.Prompt, error) {
				return made[i], l.Learn(cmd.Context(), made[i], instance, 30*time.Second)
			})
		},
	}
	b.flags(cmd)
	b.lookupFlags(cmd, 2048, 8192, 32768)
	cmd.Flags().BoolVar(&miss, "miss", false, "look up prompts that are not stored")
	return cmd
}

// store makes a simulated worker store all prompts. Its keys are those of LMCache without
// vLLM.
func (b *benched) store(ctx context.Context, prompts [][]*loadgen.Prompt) (*simworker.Worker, error) {
	ip, err := ownAddress(b.pull[0])
	if err != nil {
		return nil, err
	}
	w, err := simworker.New(simworker.Options{Instance: unusedName() + "0", Pull: b.pull[0], Reply: b.reply[0], IP: ip})
	if err == nil {
		err = w.Start(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("cannot register with a controller at %s: %w", b.reply[0], err)
	}
	for _, length := range prompts {
		for _, p := range length {
			w.Store(p.Tokens)
		}
	}
	return w, nil
}

func newBenchEvents() *cobra.Command {
	var b benched
	var e loadgen.Events
	var hold bool
	cmd := &cobra.Command{
		Use:   "events",
		Short: "measure cache event throughput for in-process engines",
		Long: "Registers one worker per instance and sends admit and evict events in batches. The measurement ends " +
			"when every --addr reports all keys. Unlike those of kvctrld simulate, the workers share connections, " +
			"send no heartbeats and accept no operations.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.check(), positive("workers", e.Workers), positive("holders", e.Holders),
				positive("batch", e.Batch)); err != nil {
				return err
			}
			if e.Evicts < 0 || e.Evicts > 50 || e.Capacity < 0 || hold && !e.Keep ||
				b.duration <= 0 && e.Operations == 0 {
				return configError(fmt.Errorf("got --evicts %d, --capacity %d and --duration %s: want --evicts from "+
					"0 to 50, a non-negative --capacity, a --duration or --operations limit, and --hold only with "+
					"--keep",
					e.Evicts, e.Capacity, b.duration))
			}
			var err error
			if e.IP, err = ownAddress(b.pull[0]); err != nil {
				return err
			}
			e.Pull, e.Reply, e.URLs, e.Connections, e.Duration = b.pull, b.reply, b.addrs, b.connections, b.duration
			if e.Name == "" {
				e.Name = unusedName()
			}
			if err := b.begin(); err != nil {
				return err
			}
			var shown error
			e.Taken = func(met *loadgen.EventFigures) {
				if shown = b.showEvents(cmd, met); hold && shown == nil {
					<-cmd.Context().Done()
				}
			}
			_, err = e.Run(cmd.Context())
			return errors.Join(err, shown)
		},
	}
	b.flags(cmd)
	f := cmd.Flags()
	f.IntVar(&b.connections, "connections", 8,
		"number of ZeroMQ connections that the workers share, spread over the replicas")
	f.IntVar(&e.Workers, "workers", 100, "number of workers, one per instance")
	f.StringVar(&e.Name, "name", "",
		"prefix of the instance names, which are numbered from 0 (default: random)")
	f.IntVar(&e.Batch, "batch", 100, "events per message")
	f.IntVar(&e.Evicts, "evicts", 25, "percentage of events that are evictions, from 0 to 50")
	f.IntVar(&e.Capacity, "capacity", 0,
		"capacity of each worker, in chunks; a full worker evicts one chunk for each chunk that it stores; 0 for no "+
			"limit")
	f.IntVar(&e.Holders, "holders", 1, "number of workers that hold the same chunks")
	f.Float64Var(&e.Rate, "rate", 0, "events per second; 0 for as many as possible")
	f.Uint64Var(&e.Operations, "operations", 0,
		"number of cache events after which the benchmark stops; use --duration 0 to remove the time limit")
	f.BoolVar(&e.Keep, "keep", false, "leave the workers and their chunks registered after the benchmark")
	f.BoolVar(&hold, "hold", false, "with --keep, keep the workers' ports open until interrupted, because LMCache's "+
		"controller keeps reconnecting to closed ports")
	return cmd
}

func (b *benched) showEvents(cmd *cobra.Command, met *loadgen.EventFigures) error {
	cpu, err := b.cpu(met.Operations)
	if err != nil {
		return err
	}
	f := figures{
		{"per_second", "OPERATIONS/S", "%.0f", float64(met.Operations) / met.Elapsed.Seconds()},
		{"operations", "OPERATIONS", "%d", met.Operations},
		{"keys", "KEYS", "%d", met.Keys},
		{"seconds", "SECONDS", "%.2f", met.Elapsed.Seconds()},
		{"sending_seconds", "SENDING S", "%.2f", met.Sending.Seconds()},
		{"registering_seconds", "REGISTERING S", "%.2f", met.Registering.Seconds()},
		{"controller_cpu_us", "CPU US", "%.3f", known(cpu)},
	}
	return b.print(cmd, f, f)
}
