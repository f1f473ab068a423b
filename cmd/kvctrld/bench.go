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

	"github.com/kvctrl/kvctrl/internal/loadgen"
	"github.com/kvctrl/kvctrl/internal/simworker"
)

func newBench() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "measure lookups and events, of kvctrld or of LMCache's own programs",
		Long: "Measures a controller or a coordinator (mp-...) from outside, " +
			"through REST and LMCache's protocol only. docs/benchmarks.md\n" +
			"has the results of a full run (make bench). " +
			"Replicas that set auth-file are shown the token in KVCTRL_TOKEN.",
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
	f.StringSliceVar(&b.addrs, "addr", []string{addr}, "REST addresses of all replicas, comma separated")
	f.DurationVar(&b.duration, "duration", 10*time.Second, "how long to measure")
	f.IntSliceVar(&b.pids, "pid", nil,
		"process ids of the controller on this machine, comma separated; adds its CPU time per operation to the output")
	f.BoolVar(&b.json, "json", false, "print the results as JSON")
}

// lookupFlags has those of lookups on both planes.
func (b *benched) lookupFlags(cmd *cobra.Command, sizes ...int) {
	f := cmd.Flags()
	f.IntVar(&b.connections, "connections", 4, "keep-alive connections, spread over the replicas")
	f.IntSliceVar(&b.sizes, "tokens", sizes,
		"prompt lengths in tokens, comma separated; each is measured for the whole --duration")
	f.IntVar(&b.prompts, "prompts", 16, "number of different prompts of each length")
	f.Float64Var(&b.rate, "rate", 0,
		"lookups per second, with their latency from when they were due; 0 for the next one after each answer")
}

// check validates the addresses of all ports, and converts those of REST to the form http://host:port.
func (b *benched) check() error {
	return errors.Join(b.rest(), b.workerPorts.check(), positive("connections", b.connections))
}

// rest checks the REST addresses.
func (b *benched) rest() error {
	if len(b.addrs) == 0 {
		return errors.New("no --addr")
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
			{"unanswered", "UNANSWERED", "%d", met.Unanswered},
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
		Short: "measure lookups per second and their latency",
		Long: "Stores prompts as an engine does, " +
			"then looks them up in turn over a few connections and checks every answer. Without\n" +
			"--rate, each connection sends the next lookup as soon as it has an answer. " +
			"With it, latency is counted from the time at\n" +
			"which a lookup was due, so that waiting behind a slow answer counts. " +
			"LMCache's own controller needs PYTHONHASHSEED=0.",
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
	cmd.Flags().BoolVar(&miss, "miss", false, "look up prompts that nobody has stored")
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
		return nil, fmt.Errorf("no controller answers at %s: %w", b.reply[0], err)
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
		Short: "measure how many admits and evicts per second a controller takes",
		Long: "Registers workers, one per instance, and pushes their admits and evicts in numbered batches. " +
			"The clock stops when every\n" +
			"--addr shows all keys. " +
			"The workers share a few connections, and neither take commands nor send heartbeats; those of\n" +
			"kvctrld simulate do.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := configError(b.check(), positive("workers", e.Workers), positive("holders", e.Holders),
				positive("batch", e.Batch)); err != nil {
				return err
			}
			if e.Evicts < 0 || e.Evicts > 50 || e.Capacity < 0 || hold && !e.Keep ||
				b.duration <= 0 && e.Operations == 0 {
				return configError(fmt.Errorf("%d%% evicts, capacity %d, duration %s: "+
					"want 0 to 50%%, no negative capacity, an end, and --hold with --keep only",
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
	f.IntVar(&b.connections, "connections", 8, "PUSH connections that the workers share, spread over the replicas")
	f.IntVar(&e.Workers, "workers", 100, "number of workers, one per instance")
	f.StringVar(&e.Name, "name", "",
		"prefix of the instance names; a number from 0 follows (default: a new one for each run)")
	f.IntVar(&e.Batch, "batch", 100, "operations per message")
	f.IntVar(&e.Evicts, "evicts", 25, "percentage of evicts among the operations, 0 to 50")
	f.IntVar(&e.Capacity, "capacity", 0, "chunks that a worker holds before each admit evicts another; 0 for no limit")
	f.IntVar(&e.Holders, "holders", 1, "number of workers that hold the same chunks")
	f.Float64Var(&e.Rate, "rate", 0, "operations per second; 0 for as many as possible")
	f.Uint64Var(&e.Operations, "operations", 0, "stop after this many operations; with --duration 0, only then")
	f.BoolVar(&e.Keep, "keep", false, "leave the workers and their chunks registered")
	f.BoolVar(&hold, "hold", false, "with --keep: "+
		"keep the workers' ports open until stopped, because LMCache's controller keeps reconnecting to closed ones")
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
		{"sending_seconds", "OF THAT SENDING", "%.2f", met.Sending.Seconds()},
		{"registering_seconds", "REGISTERING", "%.2f", met.Registering.Seconds()},
		{"controller_cpu_us", "CPU US", "%.3f", known(cpu)},
	}
	return b.print(cmd, f, f)
}
