// Command routerbench measures real routers in front of simulated engines: vllm-router and llm-d's endpoint picker,
// each with and without kvctrl. It prints one JSON object per case, router setup and seed, with the goodput, and with
// the hit rate and the p90 time to first token at the case's reference load. It also draws the workloads that
// bench/stack replays through production-stack.
//
//	routerbench -chat FILE -agents FILE -kvctrld PATH -python PATH -epp PATH [-run REGEXP]
//
// The engines run in virtual time, in lockstep with the routers. Before a router gets a request, it has processed every
// token, every end of a response and every KV event that could affect its choice. A busy machine therefore makes a run
// longer, but does not change its result.
//
//   - cases.go: what is measured
//   - goodput.go, journal.go: the search for the goodput, and the record of finished runs
//   - workload.go, shortchats.go, replay.go, engine.go: one run
//   - vllmrouter.go, llmd.go, extproc.go: the routers
//   - events.go, kvctrl.go, outlet.go: the KV events, from the engines or from kvctrl
//
// It needs Linux. The endpoint picker listens on all interfaces, so make bench runs it in a network namespace.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/kvctrl/kvctrl/internal/sim/trace"
)

// programs are the paths of the programs under test.
type programs struct{ kvctrld, python, epp string }

type options struct {
	programs
	traces          map[traffic]*string
	pattern         string
	seeds, parallel int
	goodput         bool
	journal         string
	workloads       string
	samples         string
}

func main() {
	o := options{traces: map[traffic]*string{
		chat:   flag.String("chat", "", "path of Mooncake's conversation trace"),
		agents: flag.String("agents", "", "path of kv-cache-tester's traces, or a pattern such as 'traces/*'"),
	}}
	flag.StringVar(&o.kvctrld, "kvctrld", "bin/kvctrld", "path of kvctrld")
	flag.StringVar(&o.python, "python", "python3", "path of a Python that has vllm-router")
	flag.StringVar(&o.epp, "epp", "epp", "path of llm-d's endpoint picker")
	flag.StringVar(&o.pattern, "run", "",
		"measure what matches this regular expression, such as rollout/3/precise (default: the published table)")
	flag.IntVar(&o.seeds, "seeds", 4, "number of workloads that are drawn from each trace")
	flag.IntVar(&o.parallel, "parallel", 4, "number of runs at a time")
	flag.BoolVar(&o.goodput, "goodput", true, "search for the goodput; otherwise, run only the reference load")
	flag.StringVar(&o.journal, "journal", "", "file that records each run; runs that it already has are not repeated")
	flag.StringVar(&o.workloads, "write-workloads", "",
		"write the workloads at the reference load to this directory, as traces for kvctrld estimate, and exit")
	flag.StringVar(&o.samples, "samples", "",
		"with -write-workloads, the traffic and loads to write instead of the cases, such as agents:0.2,short:0.5")
	flag.Parse()
	if flag.NArg() > 0 || o.seeds < 1 || o.parallel < 1 || o.samples != "" && o.workloads == "" {
		flag.Usage()
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, o)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "routerbench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) error {
	selected, err := selectExperiments(o.pattern)
	if err != nil {
		return err
	}
	var cases []scenario
	for _, e := range selected {
		cases = append(cases, e.scenario)
	}
	cases = slices.Compact(cases)
	if o.samples != "" {
		if cases, err = parseSamples(o.samples); err != nil {
			return err
		}
	}
	traces := map[traffic]*trace.Trace{}
	for _, s := range cases {
		if traces[s.traffic] == nil {
			if traces[s.traffic], err = readTrace(ctx, s.traffic, o.traces); err != nil {
				return err
			}
		}
	}
	if o.workloads != "" {
		return writeWorkloads(o.workloads, cases, traces, o.seeds)
	}
	runs, err := openJournal(o.journal)
	if err != nil {
		return err
	}

	var mu sync.Mutex // guards the output and errs
	var errs []error  // One failed experiment does not end the others.
	var group errgroup.Group
	group.SetLimit(o.parallel)
	for seed := uint64(1); seed <= uint64(o.seeds); seed++ {
		for _, e := range selected {
			measure := func(load float64) (outcome, error) {
				return runs.do(runKey{Name: e.name(), Seed: seed, Load: load}, func() (outcome, error) {
					return replay(ctx, o.programs, e, newWorkload(traces[e.traffic], e.traffic, load, seed))
				})
			}
			group.Go(func() error {
				row, err := newRow(e, seed, o.goodput, measure)
				mu.Lock()
				defer mu.Unlock()
				if err == nil {
					return json.NewEncoder(os.Stdout).Encode(row)
				}
				if ctx.Err() == nil {
					errs = append(errs, fmt.Errorf("%s, seed %d: %w", e.name(), seed, err))
				}
				return nil
			})
		}
	}
	return errors.Join(group.Wait(), errors.Join(errs...), context.Cause(ctx))
}

// selectExperiments returns the experiments whose names match a pattern, or the published ones if it is empty.
func selectExperiments(pattern string) (selected []experiment, err error) {
	expression, err := regexp.Compile(pattern)
	if err != nil {
		return nil, fmt.Errorf("-run: %w", err)
	}
	for _, e := range experiments() {
		if pattern == "" && !e.alternative || pattern != "" && expression.MatchString(e.name()) {
			selected = append(selected, e)
		}
	}
	if len(selected) == 0 {
		return nil, fmt.Errorf("-run %q matches nothing; the names look like %s", pattern, experiments()[0].name())
	}
	return selected, nil
}

func readTrace(ctx context.Context, kind traffic, patterns map[traffic]*string) (*trace.Trace, error) {
	if kind == shortChats {
		return generateShortChats()
	}
	pattern := *patterns[kind]
	paths, _ := filepath.Glob(pattern) // A malformed pattern matches nothing.
	if len(paths) == 0 {
		return nil, fmt.Errorf("-%s is %q, want the path of a trace", kind, pattern)
	}
	return trace.ReadFiles(ctx, paths, trace.Format{ChunkSize: kind.chunkTokens()}, nil)
}
